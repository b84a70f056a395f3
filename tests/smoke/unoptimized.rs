//! An unoptimized binary says so. `tests/processes` includes this file too, to check that an optimized one does not.

use std::path::Path;

use crate::support::{Cluster, RESTANTE, wait_for};

#[test]
fn only_an_unoptimized_build_warns_when_it_serves_or_benchmarks() {
    const WARNING: &str = "this build is unoptimized";
    let is_unoptimized = Path::new(RESTANTE).ends_with("debug/restante");
    let cluster = Cluster::start(1);
    let log = wait_for("the start to be logged", || Some(cluster.log(0)).filter(|log| log.contains("web console")));
    assert_eq!(log.contains(WARNING), is_unoptimized, "{log}");
    let bench = cluster.run(&["bench", "w2", "--singles", "10", "--json"]);
    assert_eq!(bench.stderr.contains(WARNING), is_unoptimized, "{bench:#?}");
    bench.ok();
}
