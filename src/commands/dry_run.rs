//! The text of `--dry-run`, which shows where a publish would go.

use restante_http::json::{DryRun, DryRunRoute};

use crate::common::output::counted;
use crate::common::table::{Align, render};

/// Formats the summary, and a table for each list that is not empty.
pub fn text(run: &DryRun) -> String {
    let mut sections = vec![format!("Dry run: nothing was published. {}", run.summary)];
    if !run.targets.is_empty() {
        let mut rows = Vec::from_iter(run.targets.iter().map(|it| [it.place.to_string(), it.text.clone()]));
        rows.extend(
            (run.more_targets > 0).then(|| [counted(run.more_targets.into(), "further target"), String::new()]),
        );
        sections.push(render([("TARGET", Align::Left), ("RESULT", Align::Left)], &rows));
    }
    sections.extend(routes(["MATCHING ROUTE", "TO", "RESULT"], &run.routes));
    sections.extend(routes(["NEAREST OTHER ROUTE", "TO", "WHY NOT"], &run.misses));
    Vec::from_iter(sections.iter().map(|section| section.trim_end())).join("\n\n")
}

fn routes(titles: [&str; 3], routes: &[DryRunRoute]) -> Option<String> {
    let rows = Vec::from_iter(routes.iter().map(|it| [it.title.clone(), it.to.to_string(), it.text.clone()]));
    (!rows.is_empty()).then(|| render(titles.map(|title| (title, Align::Left)), &rows))
}
