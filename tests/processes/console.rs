//! The console in a real browser.
//!
//! Set `RESTANTE_PICTURES=DIR` to save screenshots.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::http_auth::{PASSWORD, admin_token, secured_cluster};
use crate::support;
use crate::support::browser::{Browser, Page};
use crate::support::http::{ask, post};
use crate::support::{Cluster, wait_for};

fn ready_cluster(servers: usize) -> Cluster {
    let cluster = Cluster::start(servers);
    for address in cluster.addresses() {
        wait_for("the server to be ready", || {
            (ask(&address, "GET", "/health/ready", None).status == 200).then_some(())
        });
    }
    cluster
}

fn register(cluster: &Cluster, name: &str) {
    assert_eq!(post(&cluster.address(0), "/v1/clients", &json!({ "name": name })).status, 201, "{name}");
}

fn save_screenshot(browser: &mut Browser, page: &Page, name: &str) {
    if let Some(directory) = std::env::var_os("RESTANTE_PICTURES") {
        let directory = PathBuf::from(directory);
        std::fs::create_dir_all(&directory).expect("a directory");
        browser.screenshot(page, true, &directory.join(format!("{name}.png")));
    }
}

fn url(cluster: &Cluster, number: usize, hash: &str) -> String {
    format!("http://{}/{hash}", cluster.address(number))
}

fn has_text(selector: &str, text: &str) -> String {
    format!("document.querySelector('{selector}')?.innerText.includes({})", json!(text))
}

fn send(browser: &mut Browser, page: &Page, to: &str, text: &str) {
    browser.type_into(page, "#send-to", to);
    browser.type_into(page, "#send-text", text);
    browser.press(page, "Enter");
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn two_windows_chat_across_a_leader_failure() {
    let mut cluster = ready_cluster(3);
    let mut browser = Browser::start();
    for name in ["alice", "bob"] {
        register(&cluster, name);
    }
    let leader = cluster.wait_for_leader();
    let (here, there) = (leader, (leader + 1) % 3);
    let watch = browser.open(&url(&cluster, there, ""), (1440, 900), false);
    browser.wait(&watch, "the leader", &has_text("#headline", &format!("Leader: {}, term", cluster.name(leader))));
    browser.wait(&watch, "all servers", "document.querySelectorAll('#servers tr').length === 3");
    browser.wait(
        &watch,
        "all servers to be reachable",
        "!document.querySelector('#servers').innerText.includes('unreachable')",
    );
    browser.wait(
        &watch,
        "one leader in the picture",
        "document.querySelectorAll('#picture .node.leader').length === 1",
    );
    // Alice uses the leader, Bob another server.
    let alice = browser.open(&url(&cluster, here, "#/client/alice"), (720, 900), false);
    let bob = browser.open(&url(&cluster, there, "#/client/bob"), (720, 900), true);
    browser.wait(&alice, "alice's page", &has_text("#client-words", "assigned to"));
    browser.wait(&bob, "bob's page", &has_text("#client-words", "assigned to"));
    send(&mut browser, &alice, "bob", "hello bob <b>& all</b>");
    browser.wait(&bob, "the message", &has_text("#messages", "hello bob <b>& all</b>"));
    browser.wait(&alice, "the receipt", &has_text("#messages", "accepted at offset 1"));
    assert_eq!(browser.evaluate(&bob, "document.querySelector('#send-to').value"), "alice", "an answer goes back");
    send(&mut browser, &bob, "alice", "hello alice");
    browser.wait(&alice, "the answer", &has_text("#messages", "hello alice"));
    browser.wait(&watch, "it to pass", &has_text("#passing", "alice → bob"));
    send(&mut browser, &alice, "missing", "is this delivered?");
    browser.wait(&alice, "the rejection", &has_text("#messages", "no client of that name is registered"));
    // Bob acks the messages he has seen.
    browser.wait(&bob, "something to acknowledge", "!document.querySelector('#ack').disabled");
    browser.evaluate(&bob, "document.querySelector('#ack').click()");
    browser.wait(&bob, "it to be gone", &has_text("#backlog-words", "no unacked messages"));
    browser.wait(&alice, "the delivery receipt", &has_text("#messages", "acked ✓"));
    save_screenshot(&mut browser, &alice, "chat-light");
    save_screenshot(&mut browser, &bob, "chat-dark");

    cluster.kill(leader);
    browser.wait(&watch, "the loss", &has_text("#servers", "unreachable"));
    let other =
        [(leader + 1) % 3, (leader + 2) % 3].map(|n| format!("text.startsWith('Leader: {}, term')", cluster.name(n)));
    let led = format!(
        "(() => {{ const text = document.querySelector('#headline').innerText; return {} }})()",
        other.join(" || ")
    );
    browser.wait(&watch, "another leader", &led);
    browser.wait(&watch, "the election in the log", &has_text("#log", "is the leader in term"));
    // Alice's server is down. Her page fails over, and her message arrives once.
    browser.wait(&alice, "alice's page to move", &has_text("#via", &format!("{} is down: via", cluster.name(here))));
    send(&mut browser, &alice, "bob", "still here");
    browser.wait(&bob, "the message after the failover", &has_text("#messages", "still here"));
    browser.wait(&alice, "the receipt after the failover", &has_text("#messages", "accepted at offset 2"));
    send(&mut browser, &bob, "alice", "so am I");
    browser.wait(&alice, "the answer after the failover", &has_text("#messages", "so am I"));
    save_screenshot(&mut browser, &watch, "cluster-one-down");
    cluster.start_server(leader);
    browser.wait(&watch, "it to be back", "document.querySelectorAll('#picture .node.down').length === 0");
    browser.wait(&alice, "alice's page to be at a server", "document.querySelector('#via').classList.contains('live')");
    let inbox: Value =
        serde_json::from_str(&ask(&cluster.address(there), "GET", "/v1/clients/bob/inbox", None).text).expect("JSON");
    assert_eq!(inbox["messages"].as_array().map(Vec::len), Some(1), "{inbox}");
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn console_manages_topics_and_publishes() {
    let cluster = ready_cluster(3);
    let mut browser = Browser::start();
    for name in ["alice", "bob", "carol"] {
        register(&cluster, name);
    }
    let topics = browser.open(&url(&cluster, 0, "#/topics"), (1440, 900), false);
    browser.wait(&topics, "no topic", &has_text("#topics-words", "No topics"));
    browser.type_into(&topics, "#make-name", "orders.new");
    browser.press(&topics, "Enter");
    browser.wait(&topics, "the topic", &has_text("#topic-rows", "orders.new"));
    let topic = browser.open(&url(&cluster, 1, "#/topic/orders.new"), (390, 844), true);
    browser.wait(&topic, "an empty topic", &has_text("#topic-words", "no subscribers"));
    for name in ["bob", "carol"] {
        browser.type_into(&topic, "#join-name", name);
        browser.press(&topic, "Enter");
        browser.wait(&topic, "the subscriber", &has_text("#subscriber-rows", name));
    }
    save_screenshot(&mut browser, &topic, "topic-dark");
    let alice = browser.open(&url(&cluster, 2, "#/client/alice"), (720, 900), false);
    let bob = browser.open(&url(&cluster, 0, "#/client/bob"), (720, 900), false);
    browser.wait(&alice, "alice's page", &has_text("#client-words", "assigned to"));
    send(&mut browser, &alice, "#orders.new", "3 chairs");
    browser.wait(&alice, "the receipt", &has_text("#messages", "accepted, in 2 inboxes"));
    browser.wait(&bob, "the message", &has_text("#messages", "alice to #orders.new"));
    browser.wait(&bob, "what else he gets", &has_text("#client-words", "subscribed to #orders.new"));
    send(&mut browser, &alice, "bob, missing", "both of you or neither");
    browser.wait(&alice, "the rejection", &has_text("#messages", "sent to none of the recipients"));
    browser.evaluate(&topic, "document.querySelector('#subscriber-rows button').click()");
    browser.wait(&topic, "one to leave", &has_text("#topic-words", "1 subscriber"));
    send(&mut browser, &alice, "#orders.new", "and a table");
    browser.wait(&alice, "the second receipt", &has_text("#messages", "accepted, in 1 inbox"));
    // Deleting a topic or a client asks for confirmation.
    browser.evaluate(&topic, "window.confirm = () => true; document.querySelector('#end-topic').click()");
    browser.wait(&topic, "the topic's end", &has_text("#topics-words", "No topics"));
    browser.evaluate(&bob, "window.confirm = () => true; document.querySelector('#deregister').click()");
    browser.wait(&bob, "the clients", "location.hash === '#/clients'");
    assert_eq!(ask(&cluster.address(1), "GET", "/v1/clients/bob", None).status, 404);
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn console_fits_its_window_and_pages_through_ten_thousand_clients() {
    let cluster = ready_cluster(3);
    let mut browser = Browser::start();
    std::thread::scope(|scope| {
        // Register concurrently, so that requests share log entries.
        for part in 0..40 {
            let address = cluster.address(part % 3);
            scope.spawn(move || {
                let mut http = support::http::Http::connect(&address);
                for n in (part..10_000).step_by(40) {
                    http.send("POST", "/v1/clients", Some(&json!({ "name": format!("client-{n:05}") }).to_string()));
                    assert_eq!(http.read(true).expect("a response").status, 201);
                }
            });
        }
    });
    assert_eq!(ask(&cluster.address(0), "PUT", "/v1/queues/jobs", Some(r#"{"paused": true}"#)).status, 201);
    for (name, size) in [("wide", (1440, 900)), ("narrow", (390, 844))] {
        for dark in [false, true] {
            let tone = if dark { "dark" } else { "light" };
            for (view, hash, ready) in [
                (
                    "cluster",
                    "",
                    "document.querySelectorAll('#picture .node.leader').length === 1 && document.querySelectorAll('#servers tr').length === 3",
                ),
                ("queues", "#/queues", "document.querySelector('#queue-rows').innerText.includes('paused')"),
                ("topics", "#/topics", "document.querySelector('#topics-words').innerText.includes('No topics')"),
                ("clients", "#/clients", "document.querySelectorAll('#client-rows tr').length === 50"),
                (
                    "client",
                    "#/client/client-00007",
                    "document.querySelector('#client-words')?.innerText.includes('assigned to')",
                ),
            ] {
                let page = browser.open(&url(&cluster, 0, hash), size, dark);
                browser.wait(&page, view, ready);
                let wider = browser.evaluate(&page, "document.documentElement.scrollWidth - innerWidth");
                assert!(wider.as_i64() <= Some(0), "{view} at {size:?} is wider than its window by {wider}");
                save_screenshot(&mut browser, &page, &format!("{view}-{name}-{tone}"));
            }
        }
    }
    let page = browser.open(&url(&cluster, 1, "#/clients"), (1440, 900), false);
    browser.wait(&page, "the first page", &has_text("#page-words", "client-00000 to client-00049"));
    browser.evaluate(&page, "document.querySelector('#page-on').click()");
    browser.wait(&page, "the second page", &has_text("#page-words", "client-00050 to client-00099"));
    browser.evaluate(&page, "document.querySelector('#page-back').click()");
    browser.wait(&page, "the first page again", &has_text("#page-words", "client-00000 to client-00049"));
    browser.type_into(&page, "#find-name", "client-09");
    browser.wait(&page, "those from there", &has_text("#page-words", "client-09000 to client-09049"));
    // One page fetches fifty clients, not all of them.
    let bytes = browser.evaluate(
        &page,
        "(async () => (await (await fetch('/v1/clients?local=true&limit=50&after=client-05000')).text()).length)()",
    );
    assert!(bytes.as_u64() < Some(32 << 10), "a page is {bytes} bytes");
    // Navigate with the keyboard only.
    let page = browser.open(&url(&cluster, 2, ""), (1440, 900), false);
    browser.wait(&page, "the cluster", "document.querySelectorAll('#servers tr').length === 3");
    let mut seen = Vec::new();
    for _ in 0..4 {
        browser.press(&page, "Tab");
        seen.push(browser.evaluate(&page, "document.activeElement.innerText.trim()"));
    }
    assert_eq!(seen, ["Skip to content", "Restante", "Cluster", "Clients"], "{seen:?}");
    browser.press(&page, "Enter");
    browser.wait(&page, "the clients", "document.querySelectorAll('#client-rows tr').length === 50");
    browser.evaluate(&page, "document.querySelector('.skip').focus()");
    browser.press(&page, "Enter");
    browser.wait(&page, "their content", "document.activeElement.id === 'main' && location.hash === '#/clients'");
    // The layout must not shift while numbers update.
    let page = browser.open(&url(&cluster, 2, ""), (1440, 900), false);
    browser.wait(&page, "the cluster", "document.querySelectorAll('#servers tr').length === 3");
    browser.evaluate(&page, "new Promise((done) => setTimeout(done, 1500))");
    browser.evaluate(
        &page,
        "globalThis.jumps = 0; new PerformanceObserver((list) => { for (const e of list.getEntries()) jumps += e.value }).observe({ type: 'layout-shift', buffered: false }); 0",
    );
    for n in 0..20 {
        post(
            &cluster.address(0),
            "/share",
            &json!({ "sender_id": "client-00001", "receiver_id": "client-00002", "message": n }),
        )
        .expect_status(200);
    }
    browser.evaluate(&page, "new Promise((done) => setTimeout(done, 2500))");
    let jumps = browser.evaluate(&page, "jumps");
    assert!(jumps.as_f64() < Some(0.01), "the layout shifts by {jumps}");
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn console_pages_through_a_large_backlog() {
    let cluster = ready_cluster(3);
    let mut browser = Browser::start();
    register(&cluster, "alice");
    let messages: Vec<Value> = (1..=500).map(|n| json!({ "to": "alice", "payload": format!("number {n}.") })).collect();
    post(&cluster.address(0), "/v1/messages/batch", &json!({ "from": "alice", "messages": messages }))
        .expect_status(200);
    let page = browser.open(&url(&cluster, 0, "#/client/alice"), (720, 900), false);
    browser.wait(&page, "a part of them", &has_text("#more-words", "300 more in the backlog"));
    browser.evaluate(&page, "document.querySelector('#more-on').click()");
    browser.wait(&page, "the next part", &has_text("#more-words", "100 more in the backlog"));
    browser.evaluate(&page, "document.querySelector('#ack').click()");
    browser.wait(&page, "the rest", &has_text("#messages", "number 500."));
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn reloaded_page_fails_over_to_another_server() {
    let mut cluster = ready_cluster(3);
    let mut browser = Browser::start();
    let leader = cluster.wait_for_leader();
    let here = (leader + 1) % 3;
    register(&cluster, "alice");
    let page = browser.open(&url(&cluster, here, "#/client/alice"), (1000, 800), false);
    browser.wait(&page, "alice's page", &has_text("#client-words", "assigned to"));
    let kept = "caches.open('console').then((kept) => kept.keys()).then((keys) => keys.length >= 10)";
    wait_for("its files to be kept", || (browser.evaluate(&page, kept) == true).then_some(()));
    browser.wait(&page, "the worker", "navigator.serviceWorker.controller");
    cluster.kill(here);
    browser.evaluate(&page, "window.before = true; setTimeout(() => location.reload(), 0)");
    browser.wait(&page, "the page to be loaded again", "window.before === undefined && document.querySelector('#via')");
    browser.wait(&page, "it to go on", &has_text("#via", &format!("{} is down: via", cluster.name(here))));
    browser.wait(&page, "alice's page again", &has_text("#client-words", "assigned to"));
    send(&mut browser, &page, "alice", "to myself");
    browser.wait(&page, "the receipt", &has_text("#messages", "accepted at offset 1"));
    browser.evaluate(&page, "location.hash = '#/'");
    browser.wait(&page, "the cluster", &has_text("#servers", "unreachable"));
}

fn log_in(browser: &mut Browser, page: &Page, fields: &[(&str, &str)]) {
    browser.wait(page, "the login page", "!document.querySelector('#login').hidden");
    for (selector, text) in fields {
        browser.type_into(page, selector, text);
    }
    browser.press(page, "Enter");
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn administrator_logs_in_watches_all_servers_and_logs_out() {
    let (mut cluster, admin) = secured_cluster(3);
    admin.expect("POST", "/v1/namespaces", json!({ "name": "shop" }), 201);
    admin.expect("PUT", "/v1/queues/orders?namespace=shop", Value::Null, 201);
    let mut browser = Browser::start();
    let page = browser.open(&url(&cluster, 0, ""), (1440, 900), false);
    log_in(&mut browser, &page, &[("#login-token", "rst_wrong")]);
    browser.wait(&page, "the error", &has_text("#login-note", "Authentication failed"));
    save_screenshot(&mut browser, &page, "login");
    log_in(&mut browser, &page, &[("#login-token", admin_token().expose())]);
    browser.wait(&page, "the user", &has_text("#user", "admin"));
    // Only a server's own stream tells its uptime, and those of the other servers need tickets.
    let uptimes =
        "[...document.querySelectorAll('#servers td:last-child')].filter((cell) => cell.innerText.includes('min'))";
    browser.wait(&page, "a stream from each server", &format!("{uptimes}.length === 3"));
    assert_eq!(browser.evaluate(&page, "document.cookie + localStorage.length"), "0");
    save_screenshot(&mut browser, &page, "cluster-logged-in");

    browser.evaluate(&page, "location.hash = '#/queues'");
    browser.wait(&page, "the namespaces", "document.querySelector('#namespace').length === 2");
    let select = "const select = document.querySelector('#namespace'); select.value = 'shop'";
    browser.evaluate(&page, &format!("{{ {select}; select.dispatchEvent(new Event('change')) }}"));
    browser.wait(&page, "the other namespace's queue", &has_text("#queue-rows", "orders"));
    browser.evaluate(&page, "document.querySelector('#log-out').click()");
    browser.wait(&page, "the logout", &has_text("#login-note", "You are logged out"));

    let page = browser.open(&url(&cluster, 0, ""), (390, 844), true);
    log_in(&mut browser, &page, &[("#login-token", admin_token().expose())]);
    browser.wait(&page, "a stream from each server", &format!("{uptimes}.length === 3"));
    cluster.kill(0);
    browser.wait(&page, "links to the other servers", "document.querySelectorAll('#elsewhere a').length === 2");
    save_screenshot(&mut browser, &page, "own-server-down");
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn restricted_user_chats_until_the_session_ends() {
    let (cluster, admin) = secured_cluster(1);
    admin.create_user("ann", &["manage client:ann", "consume client:ann", "send client:*", "monitor client:bob"]);
    for name in ["ann", "bob"] {
        admin.expect("POST", "/v1/clients", json!({ "name": name }), 201);
    }
    let mut browser = Browser::start();
    let page = browser.open(&url(&cluster, 0, ""), (390, 844), false);
    log_in(&mut browser, &page, &[("#login-user", "ann"), ("#login-password", PASSWORD)]);
    browser.wait(&page, "the explanation", &has_text("#permissions", "consume client:ann"));
    save_screenshot(&mut browser, &page, "restricted");
    browser.evaluate(&page, "location.hash = '#/client/bob'");
    browser.wait(&page, "the missing permission", &has_text("#messages", "consume client:bob"));
    browser.evaluate(&page, "location.hash = '#/client/ann'");
    browser.wait(&page, "ann's page", &has_text("#client-name", "ann"));
    send(&mut browser, &page, "ann", "a note");
    browser.wait(&page, "the message", "document.querySelector('#messages [data-offset]')");
    browser.wait(&page, "the publish ack", &has_text("#messages", "accepted at offset 1"));

    admin.expect("PATCH", "/v1/users/ann", json!({ "disabled": true }), 204);
    browser.wait(&page, "the login page", &has_text("#login-note", "Your session has ended"));
    assert_eq!(browser.evaluate(&page, "document.body.textContent.includes('a note')"), false);
    save_screenshot(&mut browser, &page, "session-ended");
    assert_eq!(browser.errors, Vec::<String>::new());
}
