//! Loads the report page in a real browser and checks that it has no errors, shows the violation, and shows a message's
//! content on click.
//!
//! When opened with `#selfcheck` (see the end of `page.js`), the page inspects itself and writes the result into the
//! DOM. The browser dumps the DOM, so no server is needed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use restante_sim::cluster::Cluster;
use restante_sim::plan::Plan;
use restante_sim::recording::record;
use restante_sim::report;
use restante_sim::run::Verdict;
use restante_sim::scenario::Scenario;
use restante_sim::timeline::Timeline;
use serde_json::Value;

use crate::support::RepeatsDelivery;

const BROWSERS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];

/// Finds Chromium or Chrome on the `PATH`.
fn browser() -> PathBuf {
    let paths = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&paths)
        .flat_map(|path| BROWSERS.map(|name| path.join(name)))
        .find(|path| path.is_file())
        .expect("no browser found: install Chromium, or use tests/interop/run")
}

fn page_of(plan: &Plan, scenario: &dyn Scenario) -> (Verdict, String) {
    let (outcome, record) = record(plan, scenario);
    let timeline = Timeline::new(plan, &outcome, &record);
    let page = report::page(plan, &outcome, &record, &timeline, "restante-sim replay a.plan").expect("a page");
    (outcome.verdict, page)
}

#[expect(clippy::disallowed_methods, reason = "the browser reads from the real file system")]
fn write(file: &Path, page: &str) {
    fs::write(file, page).expect("the page");
}

/// Runs the page's self-check at the given viewport size and returns the result.
fn seen(browser: &Path, page: &str, (width, height): (u32, u32)) -> Value {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("page.html");
    write(&directory.path().join("report.html"), page);
    // The browser window cannot be as narrow as a phone screen, so the page is loaded in an iframe.
    let frame = format!(
        r#"<iframe src="report.html#selfcheck" width="{width}" height="{height}"></iframe><script>
        setInterval(() => document.body.append(frames[0].document.getElementById("seen") ?? ""), 100)</script>"#
    );
    write(&file, &frame);
    let printed = Command::new(browser)
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"])
        .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
        .arg(format!("--user-data-dir={}", directory.path().join("profile").display()))
        .args(["--window-size=1400,1100", "--allow-file-access-from-files"])
        .args(["--virtual-time-budget=20000", "--dump-dom"])
        .arg(format!("file://{}", file.display()))
        .stderr(Stdio::null())
        .output()
        .expect("the browser runs");
    let dom = String::from_utf8_lossy(&printed.stdout);
    let (_, rest) = dom.split_once(r#"<pre id="seen" hidden="">"#).expect("the self-check ran");
    let (json, _) = rest.split_once("</pre>").expect("the self-check result is complete");
    let json = json.replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&");
    serde_json::from_str(&json).expect("the self-check result is JSON")
}

fn check_click(seen: &Value) {
    let click = &seen["click"];
    assert_eq!(seen["problems"], Value::Array(Vec::new()), "{seen:#}");
    assert_eq!(click["isVisible"], true, "{seen:#}");
    assert_eq!(click["content"], click["expected"], "{seen:#}");
    assert!(click["line"].as_str().is_some_and(|line| line.contains("net.write")), "{seen:#}");
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn page_shows_violation_and_clicked_message() {
    let browser = browser();
    let (verdict, page) = page_of(&RepeatsDelivery::plan(0), &RepeatsDelivery);
    let Verdict::Safety(violations) = &verdict else { panic!("{verdict}") };
    for size in [(1280, 800), (390, 844)] {
        let seen = seen(&browser, &page, size);
        check_click(&seen);
        assert_eq!(seen["verdict"], "safety", "{seen:#}");
        assert_ne!(seen["focuses"], 0, "{seen:#}");
        let violation = &seen["violation"];
        for what in ["isInPlot", "isInWindow", "isMarked", "isSentenceWhole"] {
            assert_eq!(violation[what], true, "{size:?}: {what}: {seen:#}");
        }
        let sentence = violation["sentence"].as_str().unwrap_or_default();
        assert!(sentence.starts_with("The guarantee") && sentence.contains(&violations[0].text), "{seen:#}");
        assert!(violation["involved"].as_array().is_some_and(|lanes| !lanes.is_empty()), "{seen:#}");
    }
}

#[test]
#[ignore = "needs Chromium; run by tests/interop/run"]
fn page_shows_passing_cluster_run() {
    let browser = browser();
    let plan =
        "seed 7\nclients 3\noperations 60\nduration 3s\nat 1.5s for 500ms crash leader\nat 2.2s for 300ms isolate b";
    let (verdict, page) = page_of(&plan.parse().expect("a plan"), &Cluster);
    assert_eq!(verdict, Verdict::Passed);
    let seen = seen(&browser, &page, (1280, 800));
    assert_eq!(seen["verdict"], "passed");
    assert_eq!(seen["focuses"], 0);
    check_click(&seen);
}
