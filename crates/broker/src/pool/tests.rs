use futures::FutureExt as _;
use futures::future::BoxFuture;
use proptest::prelude::*;

use super::*;

fn holder(host: &str) -> Holder {
    Holder::new(&format!("{host}:1"))
}

/// Opens `count` connections from `host` that hold `units` each, 1 ms apart.
async fn fill(pool: &FairPool, host: &str, count: usize, units: usize) -> Vec<(Holder, PoolPermit)> {
    let mut all = Vec::new();
    for _ in 0..count {
        let holder = holder(host);
        let permit = pool.acquire(&holder, units).await;
        all.push((holder, permit));
        runtime::sleep(Duration::from_millis(1)).await;
    }
    all
}

fn evicted(connections: &[(Holder, PoolPermit)]) -> Vec<usize> {
    (0..connections.len()).filter(|n| connections[*n].0.is_evicted()).collect()
}

/// Queues a waiter.
fn queued(pool: &FairPool, host: &str, units: usize) -> BoxFuture<'static, PoolPermit> {
    let pool = pool.clone();
    let holder = holder(host);
    let mut waiter = async move { pool.acquire(&holder, units).await }.boxed();
    assert!((&mut waiter).now_or_never().is_none(), "the pool is full");
    waiter
}

#[tokio::test(start_paused = true)]
async fn slow_transfers_are_evicted_newest_first_and_keep_half_of_the_pool() {
    let pool = FairPool::new(80);
    let slow = fill(&pool, "a", 8, 10).await;
    let mut first = queued(&pool, "a", 10);
    assert!(runtime::timeout(SLOW_TRANSFER / 2, &mut first).await.is_err());
    assert_eq!(evicted(&slow), [0; 0], "no transfer is slow yet");
    assert!(runtime::timeout(SLOW_TRANSFER * 2, &mut first).await.is_err());
    assert_eq!(evicted(&slow), [7], "one eviction is enough");
    let _others = [queued(&pool, "a", 40), queued(&pool, "a", 40)];
    assert!(runtime::timeout(SLOW_TRANSFER, &mut first).await.is_err());
    assert_eq!(evicted(&slow), [4, 5, 6, 7]);
}

#[tokio::test(start_paused = true)]
async fn eviction_spares_pinned_permits_and_addresses_that_hold_little() {
    let pool = FairPool::new(80);
    let greedy = fill(&pool, "a", 7, 10).await;
    let modest = fill(&pool, "b", 1, 10).await;
    greedy[6].1.pin();
    assert!(runtime::timeout(SLOW_TRANSFER * 2, queued(&pool, "c", 10)).await.is_err());
    assert_eq!((evicted(&greedy), evicted(&modest)), (vec![5], vec![]));
}

#[tokio::test(start_paused = true)]
async fn trickle_of_input_does_not_prevent_an_eviction() {
    let pool = FairPool::new(80);
    let slow = fill(&pool, "a", 8, 10).await;
    slow.iter().for_each(|(_, permit)| permit.pin());
    let mut waiter = queued(&pool, "b", 10);
    for _ in 0..4 {
        slow.iter().for_each(|(_, permit)| permit.keep_waiting());
        assert!(runtime::timeout(SLOW_TRANSFER / 2, &mut waiter).await.is_err());
    }
    assert_eq!(evicted(&slow).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn address_that_holds_least_is_served_first_even_if_it_is_not_polled() {
    let pool = FairPool::new(40);
    let mut held = fill(&pool, "a", 4, 10).await;
    let mut greedy = queued(&pool, "a", 10);
    let modest = queued(&pool, "b", 10);
    held.pop();
    assert!((&mut greedy).now_or_never().is_none());
    held.pop();
    assert!(greedy.now_or_never().is_some() && modest.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn small_requests_overtake_a_large_one_but_do_not_starve_it() {
    let pool = FairPool::new(40);
    let _held = fill(&pool, "a", 3, 10).await;
    let _large = queued(&pool, "a", 20);
    let overtakes = |_: &usize| pool.acquire(&holder("a"), 5).now_or_never().is_some();
    assert_eq!((0..100).take_while(overtakes).count(), 3);
}

#[test]
fn shares_never_exhaust_the_pool() {
    let pool = FairPool::new(64 << 20);
    let take = |_| pool.try_acquire(&holder("a"), pool.share().min(1 << 20)).expect("a share is free");
    let permits: Vec<PoolPermit> = (0..1000).map(take).collect();
    assert_eq!(permits[30].units(), 1 << 20, "the first holders get all they ask for");
    assert!(permits[80].units() > 100 << 10, "{:?}", permits[80]);
}

#[test]
fn slots_move_from_the_largest_address_until_shares_are_similar() {
    let pool = FairPool::new(9);
    let connect = |host| {
        let holder = holder(host);
        pool.try_acquire_slot(&holder).map(|permit| (holder, permit))
    };
    let mut greedy: Vec<_> = std::iter::from_fn(|| connect("a")).collect();
    assert_eq!((greedy.len(), evicted(&greedy)), (9, vec![]), "an address does not evict itself");
    greedy[8].1.pin();
    let mut others = vec![connect("b").expect("a has more than its share")];
    assert_eq!(evicted(&greedy), [7]);
    loop {
        greedy.retain(|(holder, _)| !holder.is_evicted());
        let Some(next) = connect("b") else { break };
        others.push(next);
    }
    assert_eq!((greedy.len(), others.len(), pool.used()), (6, 3, 9));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The clients never finish a transfer. They leave only when they are evicted or when the step says so.
    #[test]
    fn every_waiter_is_served_and_the_capacity_holds(
        steps in proptest::collection::vec((0..3u8, 1..80usize, 0..6u8), 1..30),
    ) {
        const CAPACITY: usize = 100;
        let tokio = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        tokio.block_on(async {
            let pool = FairPool::new(CAPACITY);
            let mut held: Vec<(Holder, PoolPermit)> = Vec::new();
            for (host, units, action) in steps {
                let holder = holder(&host.to_string());
                let mut waiter = Box::pin(pool.acquire(&holder, units));
                let deadline = runtime::now() + SLOW_TRANSFER * 2;
                loop {
                    if let Ok(permit) = runtime::timeout(CHECK_INTERVAL, &mut waiter).await {
                        held.push((holder.clone(), permit));
                        break;
                    }
                    assert!(runtime::now() < deadline, "a request for {units} units starves");
                    held.retain(|(holder, _)| !holder.is_evicted());
                    if action == 0 {
                        break;
                    }
                }
                drop(waiter);
                if action == 1 {
                    held.iter().for_each(|(_, permit)| permit.shrink_to(units / 2));
                }
                assert_eq!(pool.used(), held.iter().map(|(_, permit)| permit.units()).sum::<usize>());
                assert!(pool.used() <= CAPACITY);
            }
            drop(held);
            let state = pool.0.lock();
            assert!(state.used == 0 && state.held.is_empty() && state.waiters.is_empty() && state.groups.is_empty());
        });
    }
}

#[tokio::test]
async fn newcomer_displaces_the_oldest_connection_of_the_busiest_address() {
    let pool = FairPool::new(3);
    let holders = ["quiet:1", "flood:1", "flood:2", "flood:3"].map(Holder::new);
    let _slots = holders.each_ref().map(|holder| pool.displace_oldest(holder).expect("a newcomer gets a slot"));
    assert_eq!(holders.each_ref().map(Holder::is_evicted), [false, true, false, false]);
}

#[tokio::test]
async fn clients_of_a_proxy_count_as_their_own_addresses() {
    let pool = FairPool::new(3);
    let connect = |client: &str| {
        let holder = holder("proxy");
        let slot = pool.displace_oldest(&holder).expect("a newcomer gets a slot");
        holder.set_client(client);
        slot.follow_address();
        (holder, slot)
    };
    let held = ["quiet:1", "flood:1", "flood:2", "flood:3"].map(connect);
    assert_eq!(evicted(&held), [1]);
    drop(held);
    assert!(pool.0.lock().groups.is_empty());
}

#[test]
fn slots_of_one_address_are_shared_by_namespace_and_then_by_user() {
    let pool = FairPool::new(6);
    let connect = |namespace, user| {
        let holder = holder("proxy");
        holder.set_account(Account::numbered(namespace, user));
        pool.try_acquire_slot(&holder).map(|permit| (holder, permit))
    };
    let mut held = Vec::from([1, 1, 2, 3, 4, 5].map(|user| connect(1, user).unwrap()));
    held.push(connect(1, 6).expect("user 1 has more than its share"));
    assert_eq!(evicted(&held), [1]);
    drop(held.remove(1));
    assert!(connect(1, 7).is_none());
    assert!(connect(2, 8).is_some(), "more users give a namespace no larger share");
    assert_eq!(evicted(&held), [5]);
}

#[tokio::test]
async fn users_take_turns_however_many_tasks_they_have() {
    let turns = Turns::default();
    let first = turns.take(Account::numbered(1, 1)).await;
    let [mut again, mut other] = [1, 2].map(|user| Box::pin(turns.take(Account::numbered(1, user))));
    assert!(futures::poll!(&mut again).is_pending() && futures::poll!(&mut other).is_pending());
    assert!(turns.take(Account::numbered(2, 3)).now_or_never().is_some());
    drop(first);
    assert!(futures::poll!(&mut again).is_pending());
    drop(other.await);
    drop(again.await);
    assert!(turns.is_idle());
}
