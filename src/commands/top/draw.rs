//! Renders the `restante top` screen.

use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Cell, Paragraph, Row, Sparkline, Table, Wrap};

use super::view::{Server, View};
use crate::common::output::{grouped, human_duration, human_size, printable};

/// Highlights the leader and the throughput graph.
const ACCENT: Color = Color::Cyan;
/// Height of the throughput graph, in lines.
const SPARKLINE_HEIGHT: u16 = 4;

/// Returns the number of lines needed to show the whole view.
pub fn height(view: &View) -> u16 {
    let problems = view.problems().len();
    let problems_area = if problems > 0 { problems + 2 } else { 0 };
    2 + 3 + SPARKLINE_HEIGHT + 2 + 2 + (view.servers.len() + problems_area) as u16
}

pub fn draw(frame: &mut Frame<'_>, view: &View) {
    let servers = view.servers.len() as u16;
    let [head, numbers, spark, table, problems_area] = Layout::vertical([
        Constraint::Length(2),
        Constraint::Length(3),
        Constraint::Length(SPARKLINE_HEIGHT + 1),
        Constraint::Length(servers + 2),
        Constraint::Min(0),
    ])
    .areas(frame.area());
    draw_header(frame, head, view);
    draw_totals(frame, numbers, view);
    let block = Block::new().borders(Borders::TOP).title(" accepted per second ".dim());
    let width = usize::from(spark.width);
    let shown = &view.history[view.history.len().saturating_sub(width)..];
    frame.render_widget(Sparkline::default().block(block).data(shown).style(Style::new().fg(ACCENT)), spark);
    draw_servers(frame, table, view);
    let problems = view.problems();
    if !problems.is_empty() {
        let lines: Vec<Line<'_>> = problems.iter().map(|problem| Line::from(printable(problem))).collect();
        let block = Block::new().borders(Borders::TOP).title(" problems ".red());
        frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: true }).block(block), problems_area);
    }
}

fn draw_header(frame: &mut Frame<'_>, area: Rect, view: &View) {
    let best = view.best();
    let headline = match best.map(|status| (status.leader.as_deref(), status.term)) {
        None => Span::from("no server is reachable").red().bold(),
        Some((None, term)) => Span::from(format!("no leader since term {term}: not accepting messages")).red().bold(),
        Some((Some(leader), term)) => Span::from(format!("{leader} is the leader in term {term}")).bold(),
    };
    let of = format!("   {} of {} servers reachable", view.reachable_count(), view.servers.len());
    let line = Line::from(vec![Span::from("Restante  ").fg(ACCENT).bold(), headline, Span::from(of).dim()]);
    frame.render_widget(Paragraph::new(line), area);
    let keys = Line::from("q to quit ").dim().right_aligned();
    frame.render_widget(Paragraph::new(keys), area);
}

fn draw_totals(frame: &mut Frame<'_>, area: Rect, view: &View) {
    let total = view.total();
    let best = view.best();
    let boxes = [
        ("accepted", format!("{}/s", rate(total.accepted))),
        ("delivered", format!("{}/s", rate(total.delivered))),
        ("acked", format!("{}/s", rate(total.acked))),
        (
            "backlog",
            best.map_or("-".to_owned(), |s| format!("{} ({})", grouped(s.backlog), human_size(s.backlog_bytes))),
        ),
        ("clients", best.map_or("-".to_owned(), |s| grouped(s.clients))),
        ("traffic", format!("{}/s", human_size(total.bytes as u64))),
    ];
    let areas = Layout::horizontal([Constraint::Fill(1); 6]).split(area);
    for ((what, value), area) in boxes.into_iter().zip(areas.iter()) {
        let lines = vec![Line::from(what).dim(), Line::from(value).bold()];
        frame.render_widget(Paragraph::new(lines), *area);
    }
}

fn draw_servers(frame: &mut Frame<'_>, area: Rect, view: &View) {
    let columns: [(&str, u16); 14] = [
        ("SERVER", 6),
        ("ADDRESS", 16),
        ("ROLE", 17),
        ("CLIENTS", 7),
        ("APPLIED", 9),
        ("LAG", 5),
        ("ACC/S", 7),
        ("DEL/S", 7),
        ("TRAFFIC", 9),
        ("LOG", 8),
        ("FREE", 8),
        ("DISK", 6),
        ("UP", 7),
        ("VERSION", 7),
    ];
    let head = Row::new(columns.map(|(head, _)| Cell::from(head).style(Style::new().add_modifier(Modifier::DIM))));
    // Omit the last two columns on a narrow terminal.
    let fits = columns.iter().map(|(_, width)| width + 1).sum::<u16>() <= area.width;
    let shown = if fits { columns.len() } else { columns.len() - 2 };
    let widths = columns[..shown].iter().map(|(_, width)| Constraint::Min(*width));
    let table = Table::new(view.servers.iter().map(|server| row(view, server)), widths).header(head).column_spacing(1);
    frame.render_widget(table.block(Block::new().borders(Borders::TOP).title(" servers ".dim())), area);
}

fn row<'a>(view: &View, server: &'a Server) -> Row<'a> {
    let name = server.name.clone().unwrap_or_else(|| "?".to_owned());
    let listed = view.best().and_then(|best| best.servers.iter().find(|row| Some(&row.name) == server.name.as_ref()));
    let lag = listed.and_then(|row| row.lag).map_or("-".to_owned(), |lag| lag.to_string());
    let Ok(status) = &server.status else {
        let cells = [name, server.address.clone(), "unreachable".to_owned(), "-".to_owned(), "-".to_owned(), lag];
        return Row::new(cells).style(Style::new().fg(Color::Red));
    };
    let drained = listed.is_some_and(|row| row.drained);
    let role = match status.role.as_str() {
        "leader" if status.leader.is_none() => "isolated".to_owned(),
        role if drained => format!("{role}, drained"),
        role => role.to_owned(),
    };
    let disk = status.disk.as_ref();
    let condition = disk.map_or("-", |disk| disk.condition.as_str());
    let style =
        if status.role == "leader" { Style::new().fg(ACCENT).add_modifier(Modifier::BOLD) } else { Style::new() };
    let condition_style = if matches!(condition, "healthy" | "-") { Style::new() } else { Style::new().fg(Color::Red) };
    Row::new([
        Cell::from(name),
        Cell::from(server.address.clone()),
        Cell::from(role).style(style),
        Cell::from(status.sessions.to_string()),
        Cell::from(status.applied_index.to_string()),
        Cell::from(lag),
        Cell::from(rate(server.rates.accepted)),
        Cell::from(rate(server.rates.delivered)),
        Cell::from(format!("{}/s", human_size(server.rates.bytes as u64))),
        Cell::from(human_size(status.log_bytes + disk.map_or(0, |disk| disk.checkpoint_bytes))),
        Cell::from(disk.and_then(|disk| disk.free_bytes).map_or("-".to_owned(), human_size)),
        Cell::from(condition.to_owned()).style(condition_style),
        Cell::from(human_duration(Duration::from_millis(status.counts.uptime_ms))),
        Cell::from(status.version.clone()),
    ])
}

fn rate(value: f64) -> String {
    if value < 10.0 { format!("{value:.1}") } else { grouped(value.round() as u64) }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::fetch::{FetchResult, Status};
    use super::*;

    fn status(name: &str, role: &str, accepted: u64, uptime_ms: u64) -> FetchResult {
        let servers: Vec<_> = ["a", "b", "c"]
            .into_iter()
            .zip(1u64..)
            .map(|(name, n)| serde_json::json!({ "name": name, "address": format!("127.0.0.1:{n}"), "lag": n - 1, "drained": name == "b" }))
            .collect();
        let status: Status = serde_json::from_value(serde_json::json!({
            "server": name, "version": "1.2.3", "role": role, "leader": "a", "term": 7, "applied_index": 41, "clients": 12_000, "backlog": 1234,
            "backlog_bytes": 2048, "sessions": 5, "log_bytes": 1 << 20,
            "disk": { "condition": if name == "b" { "full" } else { "healthy" }, "free_bytes": 3_u64 << 30, "checkpoint_bytes": 1 << 20 },
            "servers": servers, "problems": [],
            "counts": { "uptime_ms": uptime_ms, "accepted": accepted, "delivered": accepted / 2, "acked": 0, "received_bytes": 0, "sent_bytes": 2048 },
        })).expect("a status");
        Ok(status)
    }

    fn render(view: &View, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("a terminal");
        terminal.draw(|frame| draw(frame, view)).expect("a frame");
        terminal.backend().to_string()
    }

    fn view() -> View {
        // The third server is discovered from the others' member lists.
        let mut view = View::new(vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()]);
        let begin = restante_runtime::now();
        for (second, accepted) in [(0_u64, 1000_u64), (1, 3000), (2, 7000)] {
            let mut answers = vec![
                ("127.0.0.1:1".to_owned(), status("a", "leader", accepted, 1000 + 1000 * second)),
                ("127.0.0.1:2".to_owned(), status("b", "follower", 0, 500 + 1000 * second)),
            ];
            if second > 0 {
                answers.push(("127.0.0.1:3".to_owned(), Err("timed out".to_owned())));
            }
            view.update(answers, begin + Duration::from_secs(second));
        }
        view
    }

    #[test]
    fn screen_shows_key_figures() {
        let view = view();
        assert_eq!(view.history, [2000, 4000]);
        let screen = render(&view, 120, height(&view));
        for text in [
            "a is the leader in term 7",
            "2 of 3 servers reachable",
            "4,000/s",
            "2,000/s",
            "1,234 (2.0 KiB)",
            "12,000",
            "leader",
            "follower, drained",
            "unreachable",
            "full",
            "c at 127.0.0.1:3: timed out",
        ] {
            assert!(screen.contains(text), "{text:?} is not on the screen\n{screen}");
        }
        assert!(!screen.contains("VERSION"), "the column does not fit");
        let screen = render(&view, 140, height(&view));
        assert!(screen.contains("VERSION") && screen.contains("3.00 s") && screen.contains("1.2.3"), "{screen}");
    }

    #[test]
    fn draws_small_terminal_and_unreachable_cluster() {
        render(&view(), 40, 5);
        render(&view(), 1, 1);
        let unreachable = View::new(vec!["127.0.0.1:1".to_owned()]);
        let screen = render(&unreachable, 80, 20);
        assert!(screen.contains("no server is reachable") && screen.contains("not queried yet"), "{screen}");
    }

    #[test]
    fn follows_moved_servers_and_drops_removed_ones() {
        let at = |port: u16| format!("127.0.0.1:{port}");
        let mut view = View::new(vec![at(1), at(8), at(9)]);
        // The member lists have b at port 2 and do not include d.
        let here = vec![
            (at(1), status("a", "leader", 0, 1000)),
            (at(8), status("b", "follower", 0, 1000)),
            (at(9), status("d", "follower", 0, 1000)),
        ];
        view.update(here, restante_runtime::now());
        assert_eq!(view.addresses(), [at(1), at(8), at(3), at(9)], "reachable addresses are kept");
        let refused = || Err("connection refused".to_owned());
        // Server c has no leader and still lists an outdated address for b.
        let mut c = status("c", "follower", 0, 2000);
        if let Ok(c) = &mut c {
            (c.leader, c.servers[1].address) = (None, at(7));
        }
        let gone = vec![(at(1), status("a", "leader", 0, 2000)), (at(8), refused()), (at(9), refused()), (at(3), c)];
        view.update(gone, restante_runtime::now());
        assert_eq!(view.addresses(), [at(1), at(2), at(3)]);
    }

    #[test]
    fn non_member_address_is_dropped() {
        let at = |port: u16| format!("127.0.0.1:{port}");
        let mut view = View::new(vec![at(1), at(9)]);
        let answers = vec![(at(1), status("a", "leader", 0, 1000)), (at(9), Err("connection refused".to_owned()))];
        view.update(answers, restante_runtime::now());
        assert_eq!(view.addresses(), [at(1), at(2), at(3)]);
    }

    #[test]
    fn restart_resets_rates() {
        let mut view = view();
        let later = restante_runtime::now() + Duration::from_secs(60);
        view.update(vec![("127.0.0.1:1".to_owned(), status("a", "leader", 10, 100))], later);
        assert_eq!(view.total().accepted, 0.0);
    }
}
