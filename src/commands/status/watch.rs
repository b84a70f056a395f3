//! `restante status --watch`: redraws the status on a terminal, or prints it whenever it changes.

use std::future::Future;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use super::fetch::View;
use crate::common::failure::Failure;
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output};
use restante_runtime as runtime;

/// Switches to the alternate screen and hides the cursor.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
/// Shows the cursor and returns to the main screen.
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// Fetches and shows the status every `interval` until Ctrl-C.
pub async fn watch<L: Future<Output = Result<View, Failure>>>(
    output: Output,
    interval: Duration,
    fetch: impl Fn() -> L,
    render: impl Fn(&View) -> String,
) -> Result<(), Failure> {
    let mut interrupt = Interrupt::new()?;
    let in_place = io::stdout().is_terminal() && !output.json;
    let mut last = None;
    let screen = if in_place { Some(Screen::enter()?) } else { None };
    let ended = tokio::select! {
        biased;
        _ = interrupt.next() => Ok(()),
        ended = refresh(output, interval, &fetch, &render, screen.as_ref(), &mut last) => ended,
    };
    drop(screen);
    // Reprint the last status, which disappeared with the alternate screen.
    match last.filter(|_| in_place) {
        Some(shown) => ended.and(output::print(&shown)),
        None => ended,
    }
}

async fn refresh<L: Future<Output = Result<View, Failure>>>(
    output: Output,
    interval: Duration,
    fetch: &impl Fn() -> L,
    render: &impl Fn(&View) -> String,
    screen: Option<&Screen>,
    last: &mut Option<String>,
) -> Result<(), Failure> {
    let mut last_content = None;
    loop {
        let view = fetch().await;
        let steady = view.as_ref().ok().map(|view| render(&without_clocks(view.clone())));
        let shown = match view {
            Ok(view) => render(&view),
            // Show an unreachable cluster as a state, and keep watching.
            Err(failure) if output.json => output::json(&serde_json::json!({ "error": failure.text })) + "\n",
            Err(failure) => format!("{}\n\n{}\n", failure.text, failure.hint.unwrap_or_default()),
        };
        let content = steady.unwrap_or_else(|| shown.clone());
        match screen {
            Some(screen) => screen.draw(&shown, interval)?,
            None if last_content.as_ref() != Some(&content) => {
                let separator = if last.is_some() && !output.json { "\n" } else { "" };
                output::print(&format!("{separator}{shown}"))?;
            }
            None => {}
        }
        *last = Some(shown);
        last_content = Some(content);
        runtime::sleep(interval).await;
    }
}

/// Clears the values that change with time alone, which do not make a status new.
fn without_clocks(mut view: View) -> View {
    let problems = match &mut view {
        View::Cluster(cluster) => &mut cluster.problems,
        View::Namespace(status) => &mut status.problems,
    };
    // The message of a standstill says how long it has lasted.
    problems.iter_mut().filter(|problem| problem.queue.is_some()).for_each(|problem| problem.message.clear());
    let View::Cluster(cluster) = &mut view else { return view };
    if let Some(store) = &mut cluster.object_store {
        store.backup_lag_ms = store.backup_lag_ms.map(|_| 0);
    }
    for server in &mut cluster.servers {
        server.last_seen = None;
        server.clock_skew_ms = None;
        if let Some(details) = &mut server.details {
            details.uptime_ms = 0;
        }
    }
    view
}

/// Keeps the terminal on its alternate screen until dropped.
struct Screen(console::Term);

impl Screen {
    fn enter() -> Result<Self, Failure> {
        output::print(ENTER_ALTERNATE_SCREEN)?;
        Ok(Self(console::Term::stdout()))
    }

    /// Overwrites the screen in a single write. Clearing it first would flicker.
    fn draw(&self, text: &str, interval: Duration) -> Result<(), Failure> {
        let (height, width) = self.0.size();
        output::print(&frame(text, &format!("refreshing every {interval:?}; press Ctrl-C to exit"), height, width))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may already be closed.
        drop(output::print(LEAVE_ALTERNATE_SCREEN));
    }
}

/// Builds the escape sequence that draws `text` and `footer`, truncated to the screen, and clears the rest.
fn frame(text: &str, footer: &str, height: u16, width: u16) -> String {
    let mut frame = "\x1b[H".to_owned();
    let max_lines = usize::from(height.max(2)) - 1;
    let lines: Vec<&str> = text.lines().chain(["", footer]).collect();
    let hidden = lines.len().saturating_sub(max_lines);
    for line in &lines[..lines.len() - hidden] {
        let line = console::truncate_str(line, usize::from(width), "…");
        frame.push_str(&line);
        frame.push_str("\x1b[K\r\n");
    }
    if hidden > 0 {
        frame.push_str(&format!("({hidden} more lines; enlarge the terminal)\x1b[K"));
    }
    frame.push_str("\x1b[J");
    frame
}

#[cfg(test)]
mod tests {
    use super::frame;

    #[test]
    fn frame_fits_screen_and_clears_old_content() {
        let drawn = frame("one\ntwo and more\n", "foot", 10, 5);
        assert_eq!(drawn, "\x1b[Hone\x1b[K\r\ntwo …\x1b[K\r\n\x1b[K\r\nfoot\x1b[K\r\n\x1b[J");
        let low = frame("one\ntwo\nthree\n", "foot", 3, 80);
        assert!(low.contains("two") && !low.contains("three") && low.contains("3 more lines"), "{low:?}");
    }
}
