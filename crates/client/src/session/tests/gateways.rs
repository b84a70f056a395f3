//! Tests of clients whose one address is not among those that the cluster advertises.

use restante_proto::security::auth::AuthFailure;

use super::*;

const GATEWAY: &str = "gateway:1";

fn through_gateway() -> ClientSettings {
    ClientSettings::new([GATEWAY])
}

impl Harness {
    /// Expects a dial of the gateway, and lets `server` answer it.
    #[track_caller]
    fn forward_to(&mut self, server: &str) {
        assert_eq!(self.next_address(), GATEWAY);
        self.welcome_as(server);
    }

    fn welcome_as(&mut self, server: &str) {
        self.session.connected(self.now);
        let cluster = Some(ClusterId(7));
        let servers = ["a", "b", "c"].map(address).into();
        self.reply(&Reply::Welcome {
            versions: CLIENT_VERSIONS,
            cluster,
            server: name(server),
            servers,
            related: Box::default(),
        });
    }

    /// Refuses every dial of the gateway, and returns the first other address.
    fn next_detour(&mut self) -> String {
        loop {
            match self.next_address() {
                address if address == GATEWAY => self.session.disconnected(self.now, "refused"),
                address => return address,
            }
        }
    }

    fn server(&self) -> Option<&str> {
        self.session.link.server().map(|server| server.name.as_str())
    }
}

#[test]
fn balancer_is_dialed_again_throughout_an_election() {
    let mut harness = Harness::new(through_gateway());
    harness.forward_to("a");
    harness.session.disconnected(harness.now, "gone");
    assert_eq!(harness.next_address(), GATEWAY);
    harness.session.disconnected(harness.now, "the balancer picked the dead server");
    for server in ["b", "c"].into_iter().cycle() {
        harness.forward_to(server);
        if harness.now > ms(1500) {
            break;
        }
        harness.reply(&Reply::Redirect { reason: ErrorCode::NoLeader });
    }
    assert!(harness.session.link.is_up());
}

#[test]
fn other_name_of_a_dead_server_falls_back_to_the_advertised_addresses() {
    let mut harness = Harness::new(through_gateway());
    harness.forward_to("a");
    harness.session.disconnected(harness.now, "gone");
    assert_eq!(harness.next_detour(), "b:1");
    assert!(harness.now < ms(200), "{:?}", harness.now);
    harness.welcome_as("b");
    harness.session.disconnected(harness.now, "gone");
    assert_eq!(harness.next_address(), "c:1", "the advertised addresses have proved reachable");
}

#[test]
fn gateway_is_dialed_between_silent_addresses() {
    let mut harness = Harness::new(through_gateway());
    harness.forward_to("a");
    harness.session.disconnected(harness.now, "gone");
    for silent in ["b:1", "c:1", "a:1", "b:1"] {
        assert_eq!(harness.next_detour(), silent);
        assert_eq!(harness.next_address(), GATEWAY);
        assert!(harness.session.link.cause.starts_with(GATEWAY), "{}", harness.session.link.cause);
        harness.session.disconnected(harness.now, "refused");
    }
}

#[test]
fn errors_at_advertised_addresses_do_not_end_the_client() {
    let mut harness = Harness::new(through_gateway());
    harness.forward_to("a");
    harness.session.disconnected(harness.now, "gone");
    for _ in 0..10 {
        harness.next_detour();
        harness.session.credentials_withheld(harness.now);
        harness.next_detour();
        harness.session.connected(harness.now);
        let error_code = ErrorCode::WrongCluster { actual: ClusterId(8), expected: ClusterId(7), restored_from: None };
        harness.reply(&Reply::Rejected { request_id: None, error_code });
    }
    assert_eq!(harness.session.ended, None);
}

#[test]
fn revocation_ends_a_client_behind_a_balancer() {
    let mut harness = Harness::new(through_gateway());
    harness.forward_to("a");
    harness.session.disconnected(harness.now, "gone");
    harness.forward_to("b");
    let error_code = ErrorCode::Unauthenticated(AuthFailure::Revoked);
    let rejected = Reply::Rejected { request_id: None, error_code };
    harness.reply(&rejected);
    while let Some(address) = harness.try_next_address() {
        assert!(harness.now < ms(2000), "the client keeps trying");
        if address == GATEWAY {
            harness.session.connected(harness.now);
            harness.reply(&rejected);
        }
    }
    assert!(matches!(&harness.session.ended, Some(Error::Unauthenticated { address, .. }) if address == GATEWAY));
}

#[test]
fn preferred_server_is_sought_through_the_gateway() {
    let preferring = || Harness::new(ClientSettings { preferred_server: Some(name("c")), ..through_gateway() });
    let mut balanced = preferring();
    ["a", "a", "b", "a", "b", "b", "c"].into_iter().for_each(|server| balanced.forward_to(server));
    assert_eq!(balanced.server(), Some("c"));

    let mut without_c = preferring();
    ["a", "b"].into_iter().cycle().take(32).for_each(|server| without_c.forward_to(server));
    assert_eq!(without_c.server(), Some("b"));

    let mut alias = preferring();
    (0..5).for_each(|_| alias.forward_to("a"));
    assert_eq!(alias.next_address(), "c:1");
    alias.forward_to("a");
    assert_eq!(alias.server(), Some("a"), "the advertised address was silent");
}

#[test]
fn failed_first_dial_does_not_hide_the_gateway() {
    let mut harness = Harness::new(through_gateway());
    harness.next_address();
    harness.session.disconnected(harness.now, "the balancer picked a dead server");
    harness.forward_to("a");
    harness.reply(&Reply::Servers { servers: ["a", "b", "c"].map(address).into() });
    harness.session.disconnected(harness.now, "gone");
    assert_eq!(harness.next_address(), GATEWAY);
}

#[test]
fn isolated_server_does_not_hide_a_revocation() {
    for settings in [settings(), through_gateway()] {
        let mut harness = Harness::new(settings);
        let mut turns = ["b", "c", "a"].into_iter().cycle();
        harness.next_address();
        harness.welcome_as("a");
        let rejected =
            Reply::Rejected { request_id: None, error_code: ErrorCode::Unauthenticated(AuthFailure::Revoked) };
        harness.reply(&rejected);
        while harness.try_next_address().is_some() {
            assert!(harness.now < ms(5000), "the client keeps trying");
            harness.session.connected(harness.now);
            if turns.next() == Some("a") {
                let servers = ["a", "b", "c"].map(address).into();
                harness.reply(&Reply::Welcome {
                    versions: CLIENT_VERSIONS,
                    cluster: None,
                    server: name("a"),
                    servers,
                    related: Box::default(),
                });
                harness.reply(&Reply::Redirect { reason: ErrorCode::NoLeader });
            } else {
                harness.reply(&rejected);
            }
        }
        assert!(matches!(harness.session.ended, Some(Error::Unauthenticated { .. })));
    }
}

#[test]
fn server_that_welcomes_and_falls_silent_does_not_hide_a_revocation() {
    let mut harness = Harness::new(through_gateway());
    let mut turns = ["b", "c", "a"].into_iter().cycle();
    harness.forward_to("a");
    let rejected = Reply::Rejected { request_id: None, error_code: ErrorCode::Unauthenticated(AuthFailure::Revoked) };
    harness.reply(&rejected);
    while let Some(dialed) = harness.try_next_address() {
        assert!(harness.now < ms(20_000), "the client keeps trying");
        if dialed == GATEWAY {
            harness.session.connected(harness.now);
            let server = name("a");
            let servers = ["a", "b", "c"].map(address).into();
            let welcome =
                Reply::Welcome { versions: CLIENT_VERSIONS, cluster: None, server, servers, related: Box::default() };
            if turns.next() == Some("a") {
                harness.reply(&welcome);
                harness.now += ms(1000);
                harness.session.disconnected(harness.now, "silent");
            } else {
                harness.reply(&rejected);
            }
        }
    }
    assert!(matches!(harness.session.ended, Some(Error::Unauthenticated { .. })));
}

/// The gateway may be another name of that server, but each detour would delay the error by a connect timeout.
#[test]
fn client_that_has_seen_one_server_makes_no_detour_between_rejections() {
    let mut harness = Harness::new(through_gateway());
    harness.forward_to("a");
    let rejected = Reply::Rejected { request_id: None, error_code: ErrorCode::Unauthenticated(AuthFailure::Revoked) };
    harness.reply(&rejected);
    for _ in 0..6 {
        assert_eq!(harness.next_address(), GATEWAY);
        harness.advance(ms(100));
        harness.session.connected(harness.now);
        harness.reply(&rejected);
    }
}
