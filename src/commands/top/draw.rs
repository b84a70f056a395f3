//! Lays out the `restante top` screen.

use std::time::Duration;

use ratatui::style::{Color, Stylize as _};
use ratatui::text::{Line, Span};
use restante_client::cluster::{ClusterView, Health, ServerState, ServerView, Severity};
use restante_client::history::{INTERVAL_MS, Point};
use restante_client::overview::{Details, Item, QueueDetails};

use super::fetch::{Snapshot, Traffic};
use super::layout::{line, share, shorten, table};
use crate::commands::status::{self, View};
use crate::common::output::{grouped, human_duration, human_size, printable};
use crate::common::stats::{age, per_second};
use crate::common::table::Align::{Left, Right};

/// Highlights the leader and the graph.
const ACCENT: Color = Color::Cyan;
/// The latency is that of the newest interval with sends, among this many.
const LATENCY_POINTS: usize = 6;

type Lines = Vec<Line<'static>>;

/// The lines of a screen of this size. None is wider than `width`.
pub fn screen(snapshot: &Snapshot, width: usize, height: usize) -> Lines {
    let Snapshot { view, traffic } = snapshot;
    let cluster = view.cluster();
    let mut lines = vec![headline(view, width)];
    let empty = Traffic::default();
    let known = traffic.as_ref().unwrap_or(&empty);
    lines.extend(totals(cluster, known, width));
    lines.push(match traffic {
        Ok(traffic) if traffic.history.is_empty() => Line::default(),
        Ok(traffic) => graph(&traffic.history, width),
        Err(why) => line([text(&format!("rates and queues are unknown: {why}")).yellow()], width),
    });
    let queues = |queues: &[Item]| if traffic.is_ok() { queues.len().max(1) } else { 0 };
    let server_count = cluster.map_or(0, |cluster| cluster.servers.len());
    let wanted =
        [view.problems().len(), queues(&known.oldest), queues(&known.busiest), known.inboxes.len(), server_count];
    // Each section has an empty line before it, and each but the problems has a heading.
    let frame = 2 * wanted.iter().filter(|rows| **rows > 0).count() - usize::from(wanted[0] > 0);
    let [problem_rows, oldest_rows, busiest_rows, inbox_rows, server_rows] =
        share(height.saturating_sub(lines.len() + frame), wanted);
    for (rows, section) in [
        (problem_rows, problems(view, problem_rows, width)),
        (server_rows, cluster.map_or_else(Vec::new, |cluster| servers(cluster, server_rows, width))),
        (oldest_rows, oldest(known, oldest_rows, width)),
        (busiest_rows, busiest(&known.busiest, busiest_rows, width)),
        (inbox_rows, inboxes(&known.inboxes, inbox_rows, width)),
    ] {
        if rows > 0 {
            lines.push(Line::default());
            lines.extend(section);
        }
    }
    lines.truncate(height);
    lines
}

/// The screen while no server answers.
pub fn failure(reason: &str, width: usize) -> Lines {
    vec![line([title(), text(reason).red().bold()], width)]
}

fn title() -> Span<'static> {
    Span::from("Restante  ").fg(ACCENT).bold()
}

/// Text from a server, on one line and without control characters.
fn text(text: &str) -> Span<'static> {
    Span::from(printable(&text.replace(['\n', '\t'], " ")))
}

/// A number in at most five cells: `9,999`, `12.3k`, `123M`.
fn compact(number: u64) -> String {
    if number < 10_000 {
        return grouped(number);
    }
    let exponent = number.ilog10() / 3;
    let tenths = number / 10_u64.pow(3 * exponent - 1);
    let unit = char::from(b" kMGTPE"[exponent as usize]);
    if tenths < 1000 { format!("{}.{}{unit}", tenths / 10, tenths % 10) } else { format!("{}{unit}", tenths / 10) }
}

fn count(number: u64) -> Span<'static> {
    Span::from(compact(number))
}

fn rate(per_minute: u64) -> Span<'static> {
    Span::from(if per_minute < 600 { per_second(per_minute) } else { compact(per_minute / 60) })
}

fn or_dash(cell: Option<impl Into<Span<'static>>>) -> Span<'static> {
    cell.map_or_else(|| Span::from("-"), Into::into)
}

fn headline(view: &View, width: usize) -> Line<'static> {
    let (health, headline) = view.verdict();
    let color = match health {
        Health::Healthy => Color::Green,
        Health::Degraded => Color::Yellow,
        Health::Unavailable => Color::Red,
    };
    line([title(), Span::from(health.name()).fg(color).bold(), ": ".into(), text(headline)], width)
}

fn totals(cluster: Option<&ClusterView>, traffic: &Traffic, width: usize) -> Lines {
    let latency = traffic.history.iter().rev().take(LATENCY_POINTS).find_map(|point| point.latency);
    let millis = |micros: u64| match micros {
        0..100_000 => format!("{:.1} ms", micros as f64 / 1000.0),
        _ => human_duration(Duration::from_micros(micros)),
    };
    let [backlog, queues, clients] = match (cluster, traffic.contents) {
        (Some(cluster), _) => {
            [Some(cluster.backlog), cluster.totals.map(|totals| totals.queues), Some(cluster.clients)]
        }
        (None, Some(contents)) => [contents.backlog, contents.queues, contents.clients].map(Some),
        (None, None) => [None; 3],
    };
    let figures = [
        ("BACKLOG", or_dash(backlog.map(count))),
        ("IN/S", or_dash(traffic.rates.map(|rates| rate(rates.received)))),
        ("ACKED/S", or_dash(traffic.rates.map(|rates| rate(rates.acked)))),
        ("FAILED/S", or_dash(traffic.rates.and_then(|rates| rates.failed).map(rate))),
        ("SEND P50", or_dash(latency.map(|latency| millis(latency.p50_us)))),
        ("SEND P99", or_dash(latency.map(|latency| millis(latency.p99_us)))),
        ("QUEUES", or_dash(queues.map(count))),
        ("CLIENTS", or_dash(clients.map(count))),
    ];
    let (columns, row): (Vec<_>, Vec<_>) =
        figures.into_iter().map(|(title, value)| ((title, Left), value.bold())).unzip();
    table(&columns, vec![row], width)
}

/// The received messages of as many intervals as fit.
fn graph(history: &[Point], width: usize) -> Line<'static> {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    const CAPTION_WIDTH: usize = " last 60 min, peak 9,999/s".len();
    let shown = &history[history.len().saturating_sub(width.saturating_sub(CAPTION_WIDTH))..];
    let received = || shown.iter().map(|point| point.counts.map(|counts| u64::from(counts.received)));
    let peak = received().flatten().max().unwrap_or(0);
    let bar = |messages: u64| BARS[(messages * 7).div_ceil(peak.max(1)) as usize];
    let bars: String = received().map(|messages| messages.map_or('·', bar)).collect();
    let minutes = shown.len() as u64 * INTERVAL_MS / 60_000;
    let caption = format!(" last {minutes} min, peak {}/s", rate(peak * 60_000 / INTERVAL_MS));
    line([Span::from(bars).fg(ACCENT), Span::from(caption).dim()], width)
}

fn problems(view: &View, rows: usize, width: usize) -> Lines {
    let lines = view.problems().iter().take(rows).enumerate().map(|(index, problem)| {
        let severity = Span::from(format!("{:8}  ", status::severity(problem))).fg(match problem.severity {
            Severity::Critical => Color::Red,
            Severity::Warning => Color::Yellow,
            Severity::Info => Color::Reset,
        });
        let hidden = view.problems().len() - rows;
        let more =
            Span::from(if hidden > 0 && index + 1 == rows { format!(" (+{hidden} more)") } else { String::new() });
        let message = shorten(text(&problem.message), width.saturating_sub(severity.width() + more.width()), 0);
        line([severity, message, more.dim()], width)
    });
    lines.collect()
}

fn servers(cluster: &ClusterView, rows: usize, width: usize) -> Lines {
    let is_leader = |server: &ServerView| cluster.leader.as_ref() == Some(&server.name);
    let mut shown: Vec<&ServerView> = cluster.servers.iter().collect();
    let mut title = "SERVER".to_owned();
    if shown.len() > rows {
        shown.sort_by_key(|server| (server.state == ServerState::Serving, !is_leader(server)));
        title = format!("{rows} OF {} SERVERS", shown.len());
    }
    let row = |server: &ServerView| {
        let own = server.details.as_ref();
        let role = text(&status::role(server));
        let state = text(&status::state(server));
        vec![
            text(&server.name),
            match server.state {
                ServerState::Serving | ServerState::Up => state,
                ServerState::DiskFull | ServerState::NotServing | ServerState::Unreachable => state.red(),
                _ => state.yellow(),
            },
            if is_leader(server) { role.fg(ACCENT).bold() } else { role },
            or_dash(own.map(|own| count(own.sessions))),
            or_dash(server.lag.map(count)),
            or_dash(own.and_then(|own| own.disk.as_ref()?.free_bytes).map(human_size)),
            text(&server.address),
            Span::from(age(own.map(|own| own.uptime_ms))),
            or_dash(own.map(|own| text(&own.version))),
        ]
    };
    let columns = [
        (title.as_str(), Left),
        ("STATE", Left),
        ("ROLE", Left),
        ("CONNECTIONS", Right),
        ("LAG", Right),
        ("DISK FREE", Right),
        ("ADDRESS", Left),
        ("UP", Right),
        ("VERSION", Left),
    ];
    table(&columns, shown.into_iter().take(rows).map(row).collect(), width)
}

/// One row for each of the first `rows` queues, or one that says `none`.
fn queue_rows(
    queues: &[Item],
    rows: usize,
    row: impl Fn(&Item, &QueueDetails) -> Vec<Span<'static>>,
) -> Vec<Vec<Span<'static>>> {
    if queues.is_empty() {
        return vec![vec![Span::from("none").dim()]];
    }
    let row = |item: &Item| if let Details::Queue(queue) = &item.details { Some(row(item, queue)) } else { None };
    queues.iter().take(rows).filter_map(row).collect()
}

fn busiest(queues: &[Item], rows: usize, width: usize) -> Lines {
    let rows = queue_rows(queues, rows, |Item { name, stats, .. }, queue| {
        vec![
            text(name),
            rate(stats.rates.received_per_minute),
            rate(stats.rates.acked_per_minute),
            count(stats.held()),
            count(stats.in_flight),
            count(stats.consumers.into()),
            count(queue.dead_letters.messages),
        ]
    });
    let numbers = ["IN/S", "ACKED/S", "DEPTH", "LEASED", "CONSUMERS", "DEAD"].map(|title| (title, Right));
    table(&[&[("BUSIEST QUEUES", Left)], &numbers[..]].concat(), rows, width)
}

fn oldest(traffic: &Traffic, rows: usize, width: usize) -> Lines {
    let rows = queue_rows(&traffic.oldest, rows, |Item { name, stats, .. }, queue| {
        let reason = if queue.is_dead_letter_queue { Some("dead letters") } else { traffic.reasons.get(name).copied() };
        let age = Span::from(age(stats.oldest_age_ms));
        vec![text(name), count(stats.held()), age, or_dash(reason), count(stats.consumers.into())]
    });
    let columns = [("LONGEST WAITS", Left), ("DEPTH", Right), ("OLDEST", Right), ("WHY", Left), ("CONSUMERS", Right)];
    table(&columns, rows, width)
}

fn inboxes(clients: &[Item], rows: usize, width: usize) -> Lines {
    let row = |Item { name, stats, details, .. }: &Item| {
        let is_online = matches!(details, Details::Client(client) if client.online);
        vec![
            text(name),
            count(stats.held()),
            Span::from(age(stats.oldest_age_ms)),
            if is_online { "online".into() } else { "offline".yellow() },
            rate(stats.rates.received_per_minute),
            rate(stats.rates.acked_per_minute),
        ]
    };
    let columns = [
        ("LARGEST INBOXES", Left),
        ("DEPTH", Right),
        ("OLDEST", Right),
        ("CLIENT", Left),
        ("IN/S", Right),
        ("ACKED/S", Right),
    ];
    table(&columns, clients.iter().take(rows).map(row).collect(), width)
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::widgets::Paragraph;
    use restante_client::cluster::Problem;
    use restante_client::history::{Counts, Latency};
    use restante_client::overview::DeadLetters;
    use restante_proto::request::query::{self, Stats};
    use restante_proto::{Id, Name};

    use super::super::fetch::Rates;
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    /// A queue in which every figure is `n`.
    fn queue(queue: &str, n: u64) -> Item {
        let rates = query::Rates { received_per_minute: n, acked_per_minute: 0 };
        let details = Details::Queue(QueueDetails {
            paused: false,
            is_dead_letter_queue: queue.ends_with(".dlq"),
            dead_letters: DeadLetters { queue: name("x.dlq"), messages: n },
            stalled_consumer: None,
            max_messages: n,
            max_bytes: n,
            fullness_ppm: 0,
            suspects: 0,
            declined: 0,
            declined_by_all: 0,
            dead_letter_percent: 0,
            results: 0,
            result_bytes: 0,
            limited_by: None,
            waiting: 0,
        });
        let stats = Stats { ready: n, oldest_age_ms: Some(n), rates, ..Stats::default() };
        Item { name: name(queue), id: Id(1), stats, details }
    }

    /// A cluster whose last server is unreachable, and in which every figure is `n`.
    fn snapshot(servers: &[String], queues: Vec<Item>, n: u64) -> Snapshot {
        let server = |(index, server): (usize, &String)| ServerView {
            name: name(server),
            address: format!("{server}:8080"),
            state: if index + 1 == servers.len() { ServerState::Unreachable } else { ServerState::Serving },
            replica_id: None,
            voter: true,
            zone: None,
            drained: false,
            lag: Some(n),
            clock_skew_ms: None,
            impairments: Default::default(),
            last_seen: None,
            supported_feature_level: None,
            details: None,
        };
        let problem = |server: &String| {
            let message = format!("{server} is unreachable:\n\u{1b}[2J{}", "refused ".repeat(n.min(20) as usize));
            Problem::new(Severity::Warning, "server_unreachable", message, "")
        };
        let cluster = ClusterView {
            health: Health::Degraded,
            headline: format!("{} is unreachable", servers[servers.len() - 1]),
            problems: servers[2..].iter().map(problem).collect(),
            answered_by: name(&servers[0]),
            cluster: None,
            leader: Some(name(&servers[0])),
            term: n,
            feature_level: None,
            voters: 3,
            voters_reachable: 2,
            max_voters: None,
            clients: n,
            backlog: n,
            totals: None,
            inbox_quota: None,
            object_store: None,
            servers: servers.iter().enumerate().map(server).collect(),
            events: Vec::new(),
        };
        let counts = Some(Counts { received: n as u32, ..Counts::default() });
        let point = Point { counts, backlog: Some(n), latency: Some(Latency { p50_us: n, p99_us: n }) };
        let history = [vec![Point::default(); 340], vec![point; 20]].concat();
        let rates = Some(Rates { received: n, acked: n, failed: Some(n) });
        Snapshot {
            view: View::Cluster(Box::new(cluster)),
            traffic: Ok(Traffic { rates, history, busiest: queues.clone(), oldest: queues, ..Traffic::default() }),
        }
    }

    fn rows(snapshot: &Snapshot, width: usize, height: usize) -> Vec<String> {
        screen(snapshot, width, height).iter().map(|line| line.to_string().trim_end().to_owned()).collect()
    }

    fn extreme() -> Snapshot {
        let servers: Vec<String> = (0..9).map(|n| format!("{}-{n}", "s".repeat(62))).collect();
        let names = ["x".repeat(250), "東京".repeat(40), "👩‍👩‍👧e\u{301}".repeat(11)];
        let queues = (0..30).map(|n| queue(&format!("{}.{n}", names[n % 3]), u64::MAX));
        snapshot(&servers, queues.collect(), u64::MAX)
    }

    #[test]
    fn screen_names_the_longest_waits_and_their_reasons() {
        let queues = vec![queue("video", 90_000), queue("mail", 6000), queue("mail.dlq", 3)];
        let mut snapshot = snapshot(&["a", "b", "c"].map(str::to_owned), queues, 1200);
        snapshot.traffic.as_mut().unwrap().reasons.insert(name("video"), "all_busy");
        let rows = rows(&snapshot, 80, 24);
        for expected in [
            "Restante  degraded: c is unreachable",
            "BACKLOG  IN/S  ACKED/S  FAILED/S  SEND P50  SEND P99  QUEUES  CLIENTS",
            "1,200    20    20       20        1.2 ms    1.2 ms    -       1,200",
            "LONGEST WAITS  DEPTH  OLDEST  WHY           CONSUMERS",
            "video          90.0k    90 s  all_busy              0",
            "mail           6,000  6.00 s  -                     0",
            "mail.dlq           3  0.00 s  dead letters          0",
            "BUSIEST QUEUES   IN/S  ACKED/S  DEPTH  LEASED  CONSUMERS   DEAD",
            "video           1,500        0  90.0k       0          0  90.0k",
        ] {
            assert!(rows.iter().any(|row| row == expected), "{expected:?} is not in\n{}", rows.join("\n"));
        }
        assert!(rows[3].ends_with("·████████████████████ last 9 min, peak 120/s"), "{}", rows[3]);
    }

    #[test]
    fn screen_shows_the_problems_of_work_and_large_inboxes() {
        let mut snapshot = snapshot(&["a", "b", "c"].map(str::to_owned), Vec::new(), 1200);
        snapshot.traffic.as_mut().unwrap().inboxes = vec![queue("bob", 4800)];
        let View::Cluster(cluster) = &mut snapshot.view else { unreachable!("the fixture has a cluster") };
        let problem = |severity, message| Problem {
            namespace: Some(name("default")),
            muted: severity == Severity::Info,
            ..Problem::new(severity, "job_stuck", message, "")
        };
        cluster.health = Health::Healthy;
        cluster.problems = vec![problem(Severity::Warning, "video is stuck"), problem(Severity::Info, "mail is stuck")];
        let all = rows(&snapshot, 80, 24).join("\n");
        for expected in ["degraded: ", "warning   video is stuck", "muted     mail is stuck", "4,800  4.80 s  offline"]
        {
            assert!(all.contains(expected), "{expected:?} is not in\n{all}");
        }
    }

    #[test]
    fn long_names_and_huge_numbers_fit_80_by_24() {
        let rows = rows(&extreme(), 80, 24);
        let all = rows.join("\n");
        assert_eq!(rows.len(), 24, "{all}");
        for expected in ["OF 9 SERVERS", "s-8  unreachable", "more)", "LONGEST WAITS", "BUSIEST QUEUES", "DEAD"] {
            assert!(all.contains(expected), "{expected:?} is not in\n{all}");
        }
        // Two spaces separate cells, so each row of the last table must have all seven.
        let table = rows.iter().skip_while(|row| !row.starts_with("BUSIEST")).skip(1);
        let cells: Vec<Vec<&str>> =
            table.map(|row| row.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()).collect();
        assert!(cells.len() >= 3, "{all}");
        for (index, cells) in cells.iter().enumerate() {
            assert!(cells[0].contains('…') && cells[0].ends_with(&format!(".{index}")), "{all}");
            assert_eq!(cells[1..], ["307P", "0", "18.4E", "0", "0", "18.4E"], "{all}");
        }
        assert!(!all.contains('\u{1b}'));
    }

    #[test]
    fn no_size_is_exceeded() {
        let leaderless = Snapshot { traffic: Err("there is no leader".to_owned()), ..extreme() };
        for snapshot in [extreme(), leaderless] {
            for (width, height) in [(0, 0), (1, 1), (7, 40), (21, 9), (40, 12), (79, 23), (80, 24), (400, 90)] {
                let lines = screen(&snapshot, width, height);
                assert!(lines.len() <= height && lines.iter().all(|line| line.width() <= width), "{width}x{height}");
                let mut terminal = Terminal::new(TestBackend::new(width as u16, height as u16)).unwrap();
                terminal.draw(|frame| frame.render_widget(Paragraph::new(lines), frame.area())).unwrap();
            }
        }
    }

    #[test]
    fn numbers_take_at_most_five_cells() {
        let numbers = [9999, 10_000, 99_999, 999_999, 1_000_000, u64::MAX];
        assert_eq!(numbers.map(compact), ["9,999", "10.0k", "99.9k", "999k", "1.0M", "18.4E"]);
    }
}
