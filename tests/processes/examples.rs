//! Runs the programs in `examples/api` unmodified.

use std::process::Command;

use crate::support::browser::Browser;
use crate::support::http::ask;
use crate::support::{Cluster, run_briefly, wait_for};

fn ready_cluster(servers: usize) -> Cluster {
    let cluster = Cluster::start(servers);
    for address in cluster.addresses() {
        wait_for("the server to be ready", || {
            (ask(&address, "GET", "/health/ready", None).status == 200).then_some(())
        });
    }
    cluster
}

fn example(name: &str) -> String {
    format!("{}/examples/api/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
#[ignore = "needs Python with requests; run by tests/interop/run"]
fn python_example_sends_each_message_once_with_a_server_down() {
    let mut cluster = ready_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.kill((leader + 1) % 3);
    let servers = cluster.addresses().into_iter().map(|address| format!("http://{address}"));
    let said = run_briefly(Command::new("python3").arg(example("chat.py")).args(servers)).ok();
    let texts: Vec<&str> =
        said.lines().filter_map(|line| line.split_once("py-alice: ").map(|(_, text)| text)).collect();
    let mut expected: Vec<String> = (1..=10).map(|n| format!("message {n}")).collect();
    expected.extend(["by key".to_owned(), "AP8=".to_owned()]);
    assert_eq!(texts, expected, "{said}");
    assert!(said.contains("12 messages, acked up to 12"), "{said}");
}

#[test]
#[ignore = "needs curl; run by tests/interop/run"]
fn curl_example_sends_reads_and_acks() {
    let cluster = ready_cluster(1);
    let output =
        run_briefly(Command::new("bash").args([example("chat.sh"), format!("http://{}", cluster.address(0))])).ok();
    assert!(output.contains(r#"{"acked":2}"#) && output.contains(r#"{"acked":3}"#), "{output}");
    let retained = output.lines().last().unwrap_or_default();
    assert!(retained.contains("\"topic\":\"sh.news\""), "{output}");
    assert_eq!(output.matches(r#"{"offset":1,"inboxes":1}"#).count(), 2, "{output}");
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn browser_example_runs_in_a_cluster_page() {
    let cluster = ready_cluster(3);
    let mut browser = Browser::start();
    let text = std::fs::read_to_string(example("browser.html")).expect("the example");
    let (_, script) = text.split_once("<script>").expect("a script");
    let (script, _) = script.split_once("</script>").expect("its end");
    let page = browser.open(&format!("http://{}/v1/docs", cluster.address(0)), (800, 600), false);
    browser.wait(&page, "the page", "document.querySelectorAll('.operation').length > 30");
    // Use a different server than the one that served the page.
    let script = script.replace("location.hash.slice(1)", &format!("'http://{}'", cluster.address(1)));
    browser.evaluate(&page, "document.body.append(Object.assign(document.createElement('pre'), { id: 'out' })); 0");
    browser.evaluate(&page, &format!("(() => {{ {script} }})()"));
    browser.wait(&page, "it to be done", "document.getElementById('out').innerText.includes('done: acked up to 3')");
    let out = browser.evaluate(&page, "document.getElementById('out').innerText");
    let out = out.as_str().expect("a string");
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines[..3], ["1 js-alice: message 1", "2 js-alice: message 2", "3 js-alice: message 3"], "{out}");
}
