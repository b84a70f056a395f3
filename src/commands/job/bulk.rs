//! Changes all jobs that match a filter: counts them, asks, and reports its progress.

use std::time::Duration;

use restante_client::{BulkAction, Changed, Client, JobAction, Queue};
use restante_proto::Name;
use restante_runtime as runtime;

use super::search::{FilterArgs, read_queues};
use super::view;
use crate::commands::backup::progress_with;
use crate::common::confirm::Confirm;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{Output, counted, grouped, joined, print_stderr};

/// Number of rows in the summary that precedes the question.
const GROUPS_SHOWN_MAX: usize = 20;
/// How often the progress is reported if there is no terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub async fn run(
    client: &Client,
    action: JobAction,
    args: &FilterArgs,
    confirm: Confirm,
    output: Output,
) -> Result<(), Failure> {
    let filter = args.conditions()?;
    let (verb, past) = view::verbs(action);
    if !action.states().iter().any(|state| filter.has_state(*state)) {
        return Err(Failure::new(Exit::Usage, format!("cannot {verb} jobs with --state {}", joined(&filter.states)))
            .hint(view::applicable_states(action)));
    }
    let mut actions = read_queues(client, &args.queues, async |queue: Queue| queue.bulk(action, &filter).await).await?;
    let total: u64 = actions.iter().map(|(_, action)| action.counts().total()).sum();
    if total == 0 {
        return view::print_changed(Changed::default(), output, format!("no matching job to {verb}"));
    }
    let groups = view::largest_first(actions.iter().map(|(queue, action)| (queue, action.counts())));
    let (shown, rest) = groups.split_at(groups.len().min(GROUPS_SHOWN_MAX));
    print_stderr(view::summary(shown).trim_end());
    if !rest.is_empty() {
        print_stderr(&format!("and {}", counted(rest.iter().map(|(_, group)| group.jobs).sum(), "other job")));
    }
    confirm.ask("this command".to_owned(), async { Ok(Some(format!("{verb} {}", counted(total, "job")))) }).await?;

    let ended = Interrupt::new()?.race(take_steps(&mut actions, total)).await;
    let changed = actions.iter().map(|(_, action)| action.progress().changed).sum();
    let skipped = actions.iter().map(|(_, action)| action.progress().skipped).sum();
    if let Err(failure) = ended {
        let done = format!("It {past} at least {} of {}.", grouped(changed), counted(total, "job"));
        let advice = failure.hint.clone().unwrap_or_default();
        return Err(failure.hint(format!("{done} Repeat the command for the rest.\n{advice}")));
    }
    view::print_changed(Changed { changed, skipped }, output, format!("{past} {}", counted(changed, "job")))?;
    if action == JobAction::Retry && skipped > 0 {
        return Err(
            Failure::new(Exit::Rejected, format!("skipped {}", counted(skipped, "job"))).hint(view::WHY_NOT_RETRIED)
        );
    }
    if changed < total {
        print_stderr(&format!("note: {} had changed since the count", counted(total - changed, "other job")));
    }
    Ok(())
}

async fn take_steps(actions: &mut [(Name, BulkAction)], total: u64) -> Result<(), Failure> {
    let bar = progress_with("{human_pos} of {human_len} jobs");
    let mut reported = runtime::now();
    bar.set_length(total);
    for (queue, action) in actions {
        let before = bar.position();
        let mut has_more = true;
        while has_more {
            has_more = action.step().await.context(format_args!("cannot change the jobs of queue {queue}"))?;
            bar.set_position(before + action.progress().changed + action.progress().skipped);
            if has_more && bar.is_hidden() && runtime::now().saturating_duration_since(reported) >= REPORT_INTERVAL {
                print_stderr(&format!("{} of {}", grouped(bar.position()), counted(total, "job")));
                reported = runtime::now();
            }
        }
    }
    Ok(())
}
