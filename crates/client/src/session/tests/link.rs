//! The rules of the connection: which server is taken, and when it is left.

use super::*;

#[test]
fn the_cluster_of_the_first_welcome_is_expected_later() {
    let mut bench = Bench::new(settings());
    bench.wanted();
    bench.session.connected(bench.now);
    assert_eq!(bench.sent(), [Sent::Hello(None)]);
    let welcome =
        |cluster| Reply::Welcome { cluster: Some(ClusterId(cluster)), server: name("a"), servers: vec![address("a")] };
    bench.reply(&welcome(7));
    bench.session.disconnected(bench.now, "gone");
    bench.wanted();
    bench.session.connected(bench.now);
    assert_eq!(bench.sent(), [Sent::Hello(Some(ClusterId(7)))]);
    bench.reply(&welcome(8));
    assert!(matches!(bench.session.ended, Some(Error::WrongCluster { .. })));
    assert!(matches!(bench.take_outputs().last(), Some(Output::Finish)));
}

#[test]
fn each_way_to_lose_a_server_leads_to_the_next() {
    let mut bench = Bench::new(settings());
    assert_eq!(bench.connect(), "a:1");
    bench.session.disconnected(bench.now, "gone");
    assert_eq!(bench.wanted(), "b:1");
    bench.session.disconnected(bench.now, "refused");
    assert_eq!(bench.wanted(), "c:1");
    bench.pass(ms(499));
    assert!(bench.take_outputs().iter().all(|o| !matches!(o, Output::Disconnect)));
    bench.pass(ms(1));
    assert!(bench.take_outputs().iter().any(|o| matches!(o, Output::Disconnect)), "no connection in time");
    assert_eq!(bench.wanted(), "a:1");
    bench.session.connected(bench.now);
    bench.pass(ms(500));
    assert_eq!(bench.connect(), "b:1", "no Welcome in time");
    bench.reply(&Reply::Move { reason: Refusal::Stopping });
    assert_eq!(bench.connect(), "c:1");
    bench.reply(&Reply::Refused { nonce: None, refusal: Refusal::TooManyConnections { limit: 1 } });
    assert_eq!(bench.connect(), "a:1");
    let garbage = Frame { kind: REPLY_KIND, payload: Bytes::from_static(&[0xff; 9]) };
    bench.session.received(bench.now, &garbage);
    assert_eq!(bench.connect(), "b:1");
}

#[test]
fn a_home_that_knows_no_leader_yet_is_awaited_for_a_bounded_time() {
    let mut settings = settings();
    settings.home = Some(name("a"));
    let no_leader = Reply::Move { reason: Refusal::NoLeader };
    let mut bench = Bench::up(settings.clone());
    let began = bench.now;
    let mut tries = 0;
    while bench.now - began < ms(500) {
        bench.reply(&no_leader);
        assert_eq!(bench.connect(), "a:1");
        tries += 1;
    }
    assert!((3..100).contains(&tries), "{tries} tries");
    bench.reply(&no_leader);
    assert_eq!(bench.connect(), "b:1");
    bench.reply(&no_leader);
    assert_eq!(bench.connect(), "c:1", "b is nobody's home");

    let mut bench = Bench::up(settings);
    bench.reply(&Reply::Move { reason: Refusal::Stopping });
    assert_eq!(bench.connect(), "b:1", "who stops will not serve soon");
}

#[test]
fn a_server_that_is_out_of_touch_has_not_the_last_word_on_who_there_is() {
    let mut settings = settings();
    settings.home = Some(name("d"));
    let mut bench = Bench::new(settings);
    let mut welcome = |server: &str, cluster, servers: &[&str]| {
        let wanted = bench.wanted();
        bench.session.connected(bench.now);
        let servers = servers.iter().map(|server| address(server)).collect();
        bench.reply(&Reply::Welcome { cluster, server: name(server), servers });
        wanted
    };
    // It lists the founders.
    assert_eq!(welcome("a", None, &["a", "b", "c"]), "a:1");
    assert_eq!(welcome("b", Some(ClusterId(7)), &["a", "b", "c", "d"]), "b:1");
    assert_eq!(welcome("d", Some(ClusterId(7)), &["a", "b", "c", "d"]), "d:1");
    assert!(bench.session.link.is_up());
}

#[test]
fn who_only_waits_asks_less_and_less_often_until_there_is_something_to_say() {
    let mut bench = Bench::up(settings());
    bench.sent();
    let pings_in = |bench: &mut Bench, seconds: u64| {
        let until = bench.now + ms(seconds * 1000);
        let mut pings = 0;
        while bench.session.next_tick().unwrap() <= until {
            bench.pass(bench.session.next_tick().unwrap() - bench.now);
            for _ in bench.sent().iter().filter(|sent| **sent == Sent::Ping) {
                pings += 1;
                bench.reply(&Reply::Pong(pings));
            }
        }
        pings
    };
    assert!((8..=10).contains(&pings_in(&mut bench, 3)), "a third of a second each");
    pings_in(&mut bench, 60);
    assert!((11..=13).contains(&pings_in(&mut bench, 60)), "five seconds each");
    // A server that is silent now is noticed as soon as ever.
    let stream = bench.stream(5);
    bench.send(stream, "hello");
    let began = bench.now;
    while bench.session.link.is_up() {
        bench.sent();
        bench.pass(bench.session.next_tick().unwrap() - bench.now);
    }
    assert!(bench.now - began <= ms(1400), "{:?}", bench.now - began);
}

#[test]
fn a_silent_server_is_left_after_pings_but_a_held_up_client_asks_first() {
    let mut bench = Bench::up(settings());
    let began = bench.now;
    bench.sent();
    let mut pings = 0;
    while bench.session.link.is_up() {
        bench.pass(bench.session.next_tick().unwrap() - bench.now);
        pings += bench.sent().iter().filter(|sent| **sent == Sent::Ping).count();
    }
    assert!(pings >= 2 && bench.now - began <= ms(1400), "{pings} pings in {:?}", bench.now - began);
    let mut held_up = Bench::up(settings());
    held_up.pass(ms(60_000));
    assert!(held_up.session.link.is_up(), "it was not the server that was silent");
    held_up.reply(&Reply::Pong(1));
    held_up.pass(ms(600));
    assert!(held_up.session.link.is_up());
}
