//! Draws the model. A three-node cluster fits in an 80×24 terminal.

use hovercraft_commands::health::{Activity, OVERLOADED, Severity};
use hovercraft_commands::output::{format_duration, format_size, group_digits};
use hovercraft_commands::reports::{REPLIES_SENT, describe_waits, is_drop_counter};
use hovercraft_config::text::escape_output;
use hovercraft_core::node::Histogram;
use hovercraft_runtime::metrics::telemetry::{STAGES, TOTAL_HISTOGRAM_NAME, stage_histogram_name};
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Stylize as _};
use ratatui::text::Line;
use ratatui::widgets::{Block, BorderType, Paragraph, RenderDirection, Row, Sparkline, Table};

use crate::model::Model;

const FINDINGS_MAX: usize = 3;
const TABLE_FRAME_HEIGHT: u16 = 3;
const LATENCY_PANEL_HEIGHT: u16 = 9;
const LATENCY_PANEL_WIDTH: u16 = 38;
/// The overview shows up to this many methods, as long as the drops and events keep their height.
const OVERVIEW_METHODS_MAX: u16 = 8;
const DROPS_HEIGHT_MIN: u16 = TABLE_FRAME_HEIGHT + 2;

pub(crate) fn draw(frame: &mut Frame<'_>, model: &Model, has_colours: bool) {
    if model.node_ids.is_empty() {
        frame.render_widget(" asking the nodes", frame.area());
        return;
    }

    let health = health_lines(model);
    let [header_area, body_area, footer_area] =
        Layout::vertical([Length(health.len() as u16), Fill(1), Length(1)]).areas(frame.area());

    frame.render_widget(Paragraph::new(health), header_area);
    match model.node_view_scroll {
        None => draw_cluster(frame, body_area, model),
        Some(scroll_offset) => draw_node(frame, body_area, model, scroll_offset),
    }
    frame.render_widget(footer_line(model), footer_area);

    if !has_colours {
        for cell in &mut frame.buffer_mut().content {
            cell.fg = Color::Reset;
        }
    }
}

fn draw_cluster(frame: &mut Frame<'_>, area: Rect, model: &Model) {
    let nodes_height = model.node_ids.len() as u16 + TABLE_FRAME_HEIGHT;
    let [upper, rest] = Layout::vertical([Length(nodes_height), Fill(1)]).areas(area);
    frame.render_widget(node_table(model, &model.node_ids), upper);
    if model.lists_methods {
        frame.render_widget(method_table(model), rest);
        return;
    }

    let spare_rows = rest
        .height
        .saturating_sub(LATENCY_PANEL_HEIGHT + DROPS_HEIGHT_MIN + TABLE_FRAME_HEIGHT);
    // The height doesn't follow the number of methods, or the panels would jump every second.
    let methods_height = match spare_rows.min(OVERVIEW_METHODS_MAX) {
        0 => 0,
        rows => rows + TABLE_FRAME_HEIGHT,
    };
    let [middle, methods, lower] = Layout::vertical([
        Length(LATENCY_PANEL_HEIGHT),
        Length(methods_height),
        Fill(1),
    ])
    .areas(rest);
    frame.render_widget(method_table(model), methods);

    let columns = Layout::horizontal([Fill(1), Length(LATENCY_PANEL_WIDTH)]);
    let [left, right] = columns.areas(middle);
    let chart_width = usize::from(left.width.saturating_sub(2));
    let samples = || model.throughputs.iter().copied().take(chart_width);
    let now = group_digits(samples().next().unwrap_or(0));
    let peak = group_digits(samples().max().unwrap_or(0));
    let block = panel(&format!("{now} replies/s, peak {peak}"));
    let chart = Sparkline::default()
        .data(samples())
        .direction(RenderDirection::RightToLeft);
    frame.render_widget(chart.fg(Color::Cyan), block.inner(left));
    frame.render_widget(block, left);
    frame.render_widget(latency_table(|name| model.interval.histogram(name)), right);

    let [left, right] = columns.areas(lower);
    frame.render_widget(drop_table(model), left);
    let events: Vec<Line<'_>> = model
        .events
        .iter()
        .map(|event| event.as_str().into())
        .collect();
    frame.render_widget(
        Paragraph::new(events).block(panel("leader changes and events (UTC)")),
        right,
    );
}

fn draw_node(frame: &mut Frame<'_>, area: Rect, model: &Model, scroll_offset: usize) {
    let [upper, waiting, middle, lower] = Layout::vertical([
        Length(1 + TABLE_FRAME_HEIGHT),
        Length(1),
        Length(LATENCY_PANEL_HEIGHT),
        Fill(1),
    ])
    .areas(area);
    frame.render_widget(node_table(model, &[model.selected]), upper);

    let Some(node) = model.interval.node(model.selected) else {
        return;
    };
    frame.render_widget(format!(" waits: {}", describe_waits(&node.now)), waiting);

    let [left, right] = Layout::horizontal([Fill(1), Length(LATENCY_PANEL_WIDTH)]).areas(middle);
    let queues = [
        ("requests without an entry", node.now.unordered),
        ("requests to order, as leader", node.now.pending),
        ("requests to fetch", node.now.missing),
        (
            "entries to commit",
            node.now.last.saturating_sub(node.now.commit),
        ),
        (
            "entries to execute",
            node.now.commit.saturating_sub(node.now.applied),
        ),
        ("batches for the disk", node.value("disk.batches_waiting")),
        (
            "jobs for snapshots",
            node.value("snapshot_store.jobs_waiting"),
        ),
    ];
    let queues = queues.map(|(name, len)| row([name.to_owned(), group_digits(len)]));
    frame.render_widget(
        Table::new(queues, [Fill(1), Length(9)]).block(panel("queues")),
        left,
    );
    frame.render_widget(latency_table(|name| node.histogram(name)), right);

    let counters = model
        .counters()
        .skip(scroll_offset)
        .take(lower.height.into());
    let counters = counters.map(|(node, counter)| {
        row([
            counter.name.clone(),
            format_rate(node, &counter.name),
            group_digits(counter.value),
        ])
    });
    frame.render_widget(
        table(
            "counters",
            &[("", 0), ("per second", 13), ("value", 21)],
            counters,
        ),
        lower,
    );
}

/// Returns the header: the cluster's verdict and its most urgent findings.
fn health_lines(model: &Model) -> Vec<Line<'static>> {
    let worst = model
        .findings
        .first()
        .map_or(Severity::Ok, |finding| finding.severity);
    let is_overloaded = model
        .findings
        .iter()
        .any(|finding| finding.check == OVERLOADED);
    let verdict = match worst {
        Severity::Ok => "HEALTHY",
        Severity::Advice if is_overloaded => "OVERLOADED",
        _ => worst.name(),
    };
    let verdict = format!(" {verdict} ");
    let mut headline = Line::from(verdict.fg(colour(worst)).reversed().bold());

    let most_upgraded = model
        .interval
        .nodes
        .iter()
        .max_by_key(|node| node.now.active_version);
    if let Some(Activity { now, .. }) = most_upgraded {
        let service = &now.service;
        let version = now.active_version;
        headline.push_span(format!(
            " {service} v{version}, mode {}, durability {}",
            now.mode, now.durability
        ));
    }
    if let Some(leader) = model.interval.leader() {
        headline.push_span(format!(", n{} leads term {}", leader.node, leader.term));
    }

    let mut lines = vec![headline];
    for finding in model.findings.iter().take(FINDINGS_MAX) {
        let text = escape_output(format!("{}: {}", finding.check, finding.what));
        // Indented lines are details, which would crowd out the tables.
        let summaries = text.lines().filter(|line| !line.starts_with(' '));
        for line in summaries {
            lines.push(Line::from(format!(" {line}")).fg(colour(finding.severity)));
        }
    }

    if model.findings.len() > FINDINGS_MAX {
        let hidden = model.findings.len() - FINDINGS_MAX;
        lines.push(format!(" and {hidden} more, which `doctor` lists").into());
    }
    lines
}

fn node_table(model: &Model, ids: &[u32]) -> Table<'static> {
    let total_rate: f64 = model
        .interval
        .nodes
        .iter()
        .map(|node| node.rate(REPLIES_SENT))
        .sum();

    let rows = ids.iter().map(|&id| node_row(model, id, total_rate));
    let names = [
        "",
        "",
        "replies/s",
        "share",
        "p50",
        "p99",
        "queued",
        "lag",
        "CPU",
        "memory",
    ];
    let widths = [14, 3, 9, 5, 6, 6, 6, 8, 4, 8].map(Fill);
    Table::new(rows, widths)
        .header(row(names.map(str::to_owned)).dim())
        .block(panel("nodes"))
}

fn node_row(model: &Model, id: u32, total_rate: f64) -> Row<'static> {
    let mark = if id == model.selected { '>' } else { ' ' };
    let Some(node) = model.interval.node(id) else {
        return row([format!("{mark} n{id} down")]).fg(Color::Red);
    };

    let report = &node.now;
    let latency = node.histogram(TOTAL_HISTOGRAM_NAME);
    let is_learner = !report.voters.is_empty() && !report.voters.contains(&id);
    let role = if is_learner { "learner" } else { &report.role };
    let share = if total_rate > 0.0 {
        format!("{:.0}%", node.rate(REPLIES_SENT) * 100.0 / total_rate)
    } else {
        "-".to_owned()
    };

    // Reports aren't simultaneous, so only compare with the leader's commit index if the node is
    // far behind.
    let is_unready = report.unready().is_some();
    let commit = match model.interval.leader() {
        Some(leader) if is_unready => leader.commit,
        _ => report.commit,
    };

    let mut row = row([
        format!("{mark} n{id} {role}"),
        format!("v{}", report.build_version),
        format_rate(node, REPLIES_SENT),
        share,
        format_quantile(&latency, 0.5),
        format_quantile(&latency, 0.99),
        group_digits(report.unordered),
        group_digits(commit.saturating_sub(report.applied)),
        format!("{:.0}%", node.rate("process.cpu_us") / 1e4),
        format_size(node.value("process.resident_memory_bytes")),
    ]);

    if report.role == "leader" {
        row = row.bold();
    }
    if is_unready {
        row = row.fg(Color::Yellow);
    }
    row
}

fn latency_table(histogram: impl Fn(&str) -> Histogram) -> Table<'static> {
    let latency_row = |label: &str, name: &str| {
        let histogram = histogram(name);
        let [p50, p99, p999] =
            [0.5, 0.99, 0.999].map(|fraction| format_quantile(&histogram, fraction));
        row([label.to_owned(), p50, p99, p999])
    };

    let stages = STAGES
        .iter()
        .map(|stage| latency_row(stage, &stage_histogram_name(stage)));
    let rows = stages.chain([
        latency_row("total", TOTAL_HISTOGRAM_NAME).bold(),
        latency_row("disk sync", "disk.sync_duration"),
    ]);
    table(
        "latency by stage",
        &[("", 0), ("p50", 8), ("p99", 8), ("p99.9", 8)],
        rows,
    )
}

fn method_table(model: &Model) -> Table<'static> {
    let costs = model.methods.iter();
    let total_us: u64 = costs.map(|(_, cost)| cost.execution_us()).sum();
    let rows = model.methods.iter().map(|(name, cost)| {
        let share = cost.execution_us() as f64 * 100.0 / total_us.max(1) as f64;
        row([
            name.clone(),
            format!("{share:.0}%"),
            group_digits(cost.call_rate().round() as u64),
            group_digits(cost.error_rate().round() as u64),
            match cost.mean() {
                None => "-".to_owned(),
                Some(mean) if mean.as_micros() == 0 => format!("{} ns", mean.as_nanos()),
                Some(mean) => format_duration(mean),
            },
        ])
    });
    let columns = [
        ("", 0),
        ("time", 6),
        ("calls/s", 11),
        ("errors/s", 11),
        ("mean", 9),
    ];
    table("most expensive methods", &columns, rows)
}

/// Lists the drop counters, fastest-growing first.
fn drop_table(model: &Model) -> Table<'static> {
    let counters = model
        .interval
        .nodes
        .iter()
        .flat_map(|node| node.now.counters.iter().map(move |counter| (node, counter)));
    let mut drops: Vec<_> = counters
        .filter(|(_, counter)| counter.value > 0 && is_drop_counter(&counter.name))
        .collect();
    drops.sort_by_key(|(node, counter)| {
        std::cmp::Reverse((node.increase(&counter.name), counter.value))
    });

    let rows = drops.into_iter().map(|(node, counter)| {
        let total = if counter.value < 10_000_000 {
            group_digits(counter.value)
        } else {
            format!("{} M", counter.value / 1_000_000)
        };

        let row = row([
            format!("n{} {}", node.now.node, drop_reason(&counter.name)),
            format_rate(node, &counter.name),
            total,
        ]);
        if node.increase(&counter.name) > 0 {
            row.fg(Color::Yellow)
        } else {
            row
        }
    });
    table("dropped", &[("", 0), ("per s", 7), ("total", 9)], rows)
}

/// Turns a counter name such as `GROUP.THINGS_dropped_WHY` into the label `WHY (THINGS)`.
fn drop_reason(counter: &str) -> String {
    let mut reason = counter
        .split_once('.')
        .map_or(counter, |(_, rest)| rest)
        .to_owned();
    for verb in ["_refused_", "_dropped_", "_ignored_"] {
        // Put the cause first, because a narrow terminal cuts off the end.
        if let Some((things, why)) = reason.split_once(verb) {
            reason = format!("{why} ({things})");
        }
    }
    reason.replace('_', " ")
}

fn footer_line(model: &Model) -> Line<'static> {
    if let Some(to) = model.pending_transfer {
        return Line::from(format!(
            " Make n{to} the leader? y confirms, any other key cancels"
        ))
        .reversed();
    }

    let navigation = if model.node_view_scroll.is_some() {
        "↑↓ scroll   Esc back"
    } else {
        "↑↓ select   Enter open   m methods"
    };
    let notice = model
        .notice
        .iter()
        .map(|notice| format!(" {notice}  ").bold());
    notice
        .chain([format!(" {navigation}   t make leader   q quit").dim()])
        .collect()
}

/// Builds a table from each column's heading and width. Width 0 fills the remaining space.
fn table(
    title: &str,
    columns: &[(&str, u16)],
    rows: impl Iterator<Item = Row<'static>>,
) -> Table<'static> {
    let widths = columns
        .iter()
        .map(|(_, width)| if *width == 0 { Fill(1) } else { Length(*width) });
    Table::new(rows, widths)
        .header(row(columns.iter().map(|(name, _)| (*name).to_owned())).dim())
        .block(panel(title))
}

fn row(cells: impl IntoIterator<Item = String>) -> Row<'static> {
    let lines = cells.into_iter().map(Line::from).enumerate();
    Row::new(lines.map(|(column, line)| {
        if column == 0 {
            line
        } else {
            line.right_aligned()
        }
    }))
}

fn panel(title: &str) -> Block<'static> {
    let title = format!(" {title} ").fg(Color::Reset).bold();
    Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Color::DarkGray)
        .title(title)
}

fn format_rate(node: &Activity, name: &str) -> String {
    group_digits(node.rate(name).round() as u64)
}

fn format_quantile(histogram: &Histogram, fraction: f64) -> String {
    histogram
        .quantile(fraction)
        .map_or_else(|| "-".to_owned(), format_duration)
}

fn colour(severity: Severity) -> Color {
    match severity {
        Severity::Critical => Color::Red,
        Severity::Warning | Severity::Advice => Color::Yellow,
        Severity::Ok => Color::Green,
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_commands::health::Interval;
    use hovercraft_core::node::{CounterValue, StatusReport};
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::termion::event::Key;

    use super::*;

    fn screen(open: Option<usize>, width: u16, height: u16) -> String {
        screen_with(|model| model.node_view_scroll = open, width, height)
    }

    fn screen_with(adjust: impl FnOnce(&mut Model), width: u16, height: u16) -> String {
        let counters = [
            ("process.uptime_us", 2_000_000),
            (REPLIES_SENT, 5000),
            ("server.packets_refused_bad_magic", 8),
            ("method.calls.place_order", 5000),
            ("method.answered_calls.place_order", 2468),
        ];
        let counters = counters
            .map(|(name, value)| CounterValue {
                name: name.into(),
                value,
            })
            .into();
        let mut now = StatusReport {
            node: 1,
            role: "leader".into(),
            term: 7,
            is_serving: true,
            counters,
            ..StatusReport::default()
        };
        now.histograms.push(Histogram::new(TOTAL_HISTOGRAM_NAME));
        now.histograms[0].record(95_000);

        let mut model = Model::default();
        let nodes = vec![Activity {
            now,
            ..Activity::default()
        }];
        model.update(
            61_000_000,
            Interval {
                nodes,
                silent: vec![2],
                ..Interval::default()
            },
        );
        adjust(&mut model);

        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, &model, true)).unwrap();
        terminal
            .backend()
            .buffer()
            .content
            .iter()
            .map(|cell| cell.symbol())
            .collect()
    }

    #[test]
    fn a_standard_terminal_shows_everything() {
        let cluster = screen(None, 80, 24);
        for part in [
            "WARNING",
            "n2 down",
            "2,500 replies/s",
            "100%",
            "96 µs",
            "bad magic",
            "00:01:01 n1 leads term 7",
        ] {
            assert!(cluster.contains(part), "{part} in\n{cluster}");
        }
        let node = screen(Some(1), 80, 24);
        assert!(
            node.contains(REPLIES_SENT) && !node.contains("uptime"),
            "{node}"
        );
    }

    #[test]
    fn methods_are_shown_on_a_tall_terminal_or_on_request() {
        let press_m = |model: &mut Model| assert_eq!(model.handle_key(Key::Char('m')), None);
        for screen in [screen(None, 80, 40), screen_with(press_m, 80, 24)] {
            assert!(
                screen.contains("place_order") && screen.contains("1,234"),
                "{screen}"
            );
        }
    }

    #[test]
    fn an_overload_is_the_verdict_unless_something_has_failed() {
        let head = |is_overloaded, silent| {
            let ready = StatusReport {
                node: 1,
                leader: 1,
                behind_us: Some(0),
                ..StatusReport::default()
            };
            let now = StatusReport {
                role: "leader".into(),
                is_serving: true,
                is_overloaded,
                ..ready
            };
            let mut model = Model::default();
            model.update(
                0,
                Interval {
                    nodes: vec![Activity::new(None, now, 0.0)],
                    silent,
                    ..Interval::default()
                },
            );
            health_lines(&model)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };

        assert!(head(false, vec![])[0].starts_with(" HEALTHY "));
        let lines = head(true, vec![]);
        assert!(lines[0].starts_with(" OVERLOADED "), "{lines:?}");
        assert_eq!(lines[1], " Overloaded: n1 is overloaded; clients wait");
        assert!(lines[2].starts_with(" n1 waits: socket "), "{lines:?}");
        assert!(head(true, vec![2])[0].starts_with(" WARNING "));
    }

    #[test]
    fn no_size_causes_a_panic() {
        for (width, height) in [(0, 0), (1, 1), (3, 50), (200, 3), (39, 12)] {
            screen(None, width, height);
            screen(Some(99), width, height);
        }
    }
}
