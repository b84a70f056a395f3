//! Renders a run as a self-contained HTML page: a space-time diagram with one lane per host.
//!
//! [`data`] builds the embedded JSON. The scripts in this directory draw it, and `page.js` handles user input.

mod data;
pub mod text;

use crate::plan::Plan;
use crate::recording::Recording;
use crate::run::Outcome;
use crate::timeline::Timeline;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
/// The scripts are concatenated into one scope, so their order matters.
const SCRIPTS: [&str; 6] = [
    include_str!("model.js"),
    include_str!("view.js"),
    include_str!("draw.js"),
    include_str!("marks.js"),
    include_str!("panel.js"),
    include_str!("page.js"),
];

/// Renders the report for a run. `command` is shown as the way to replay it.
///
/// # Errors
/// If the data cannot be serialized as JSON.
pub fn page(
    plan: &Plan,
    outcome: &Outcome,
    record: &Recording,
    timeline: &Timeline,
    command: &str,
) -> Result<String, serde_json::Error> {
    let data = serde_json::to_string(&data::Data::new(plan, outcome, record, timeline, command))?;
    Ok(fill(&data, plan.seed))
}

fn fill(data: &str, seed: u64) -> String {
    // Escape `<`, so that the data cannot close its `<script>` element.
    let data = data.replace('<', "\\u003c");
    let script = SCRIPTS.concat();
    let parts = [("/*STYLE*/", STYLE), ("/*DATA*/", &data), ("/*SCRIPT*/", &script), ("/*SEED*/", &seed.to_string())];
    let mut page = String::with_capacity(PAGE.len() + STYLE.len() + script.len() + data.len());
    let mut rest = PAGE;
    // Substitute in one pass, so that text in the data is never mistaken for a placeholder.
    while let Some((at, (placeholder, part))) =
        parts.iter().filter_map(|part| rest.find(part.0).map(|at| (at, part))).min_by_key(|(at, _)| *at)
    {
        page.push_str(&rest[..at]);
        page.push_str(part);
        rest = &rest[at + placeholder.len()..];
    }
    page + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_cannot_end_script_or_match_placeholder() {
        let page = fill("{\"text\":\"</script> /*SCRIPT*/ /*DATA*/\"}", 77);
        assert!(page.contains("{\"text\":\"\\u003c/script> /*SCRIPT*/ /*DATA*/\"}"));
        assert_eq!(page.matches("/*DATA*/").count(), 1);
        assert_eq!(page.matches("</script>").count(), 2);
        assert!(page.contains("77"));
    }

    #[test]
    fn page_is_self_contained() {
        for text in [PAGE, STYLE, &SCRIPTS.concat()] {
            for outside in ["http://", "https://", "@import", "src=", "fetch(", "XMLHttpRequest", "url("] {
                assert!(!text.contains(outside), "{outside}");
            }
        }
    }
}
