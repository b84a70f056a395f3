//! Exchanges, declared queues and connections, by example and in generated histories. Every entry is applied to both the state
//! machine and the model.

mod connections;
mod dry_runs;
mod endings;
mod exchanges;
mod fixture;
mod kept;
mod offline;
mod overdraft;
mod policies;
mod queue_rules;
mod routes;

/// `differential.rs` checks many more.
#[test]
fn sampled_histories_with_routing_match_the_model() {
    for mix in 0..4 {
        restante_model::differential::check_routing(mix, &Vec::from_iter((mix * 1000..).take(100)));
    }
}
