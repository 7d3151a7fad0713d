use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

use hovercraft_config::trusted;
use serde::Serialize;

use crate::checked::Judgement;
use crate::output::group_digits;

/// Width of one interval in the throughput chart.
pub(crate) const STEP_MS: u64 = 10;

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Report {
    pub passed: bool,
    pub nodes: usize,
    pub mode: String,
    pub fan_out: String,
    pub clients: usize,
    /// Per client.
    pub in_flight: usize,
    /// Planned duration of the load.
    pub seconds: f64,
    /// Fraction of received datagrams that each node dropped.
    pub drop: f64,
    pub operations: u64,
    pub unknown: u64,
    /// Averaged over the whole run, including the failover.
    pub throughput_ops_s: u64,
    /// Whether the clients throttled themselves to keep the history checkable, in which case the
    /// throughput says nothing about the cluster's limit.
    pub limited_by_clients: bool,
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
    pub killed: u16,
    pub leader_after: u16,
    /// The gap in replies caused by the kill, or 0 if the cluster never recovered.
    pub failover_ms: f64,
    pub killed_at_ms: f64,
    /// An undecided check counts as a failure.
    #[serde(flatten)]
    pub judgement: Judgement,
    /// As counted by the clients.
    pub replies: Vec<Replies>,
    /// Bodies that the surviving nodes fetched from peers because the client's datagram was lost.
    pub bodies_fetched: u64,
    pub retransmitted: u64,
    pub bundled: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub report: Option<PathBuf>,
    #[serde(skip)]
    pub replies_by_step: Vec<u32>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Replies {
    pub node: u16,
    pub replies: u64,
}

impl Report {
    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
    }

    pub(crate) fn verdict(&self) -> &'static str {
        if self.judgement.linearizable {
            "yes"
        } else if self.judgement.undecided {
            "UNDECIDED"
        } else {
            "NO"
        }
    }

    pub(crate) fn write(&mut self, directory: &Path) -> io::Result<PathBuf> {
        trusted::create_directory(directory)?;
        let html = directory.join("report.html");
        self.report = Some(html.clone());

        let mut value = serde_json::to_value(&*self).map_err(io::Error::other)?;
        value["step_ms"] = STEP_MS.into();
        value["replies_by_step"] = self.replies_by_step.clone().into();
        trusted::write(
            &directory.join("report.json"),
            serde_json::to_string_pretty(&value)?,
        )?;
        trusted::write(&html, self.to_html())?;
        Ok(html)
    }

    fn to_html(&self) -> String {
        let judgement = &self.judgement;
        let verdict = if self.passed { "passed" } else { "FAILED" };
        let mut rows = String::new();
        let mut row = |name: &str, value: String| {
            _ = write!(
                rows,
                "<tr><th>{}</th><td>{}</td></tr>",
                escape_html(name),
                escape_html(&value)
            );
        };

        row(
            "cluster",
            format!(
                "{} nodes, mode {}, fan-out by {}",
                self.nodes, self.mode, self.fan_out
            ),
        );
        row(
            "load",
            format!(
                "{} clients, {} operations in flight each, {:.1} s",
                self.clients, self.in_flight, self.seconds
            ),
        );
        if self.drop > 0.0 {
            row(
                "injected loss",
                format!(
                    "{} %, {} request bodies fetched from other nodes",
                    self.drop * 100.0,
                    group_digits(self.bodies_fetched)
                ),
            );
        }
        row(
            "operations",
            format!(
                "{} answered, {} with unknown outcome",
                group_digits(self.operations),
                group_digits(self.unknown)
            ),
        );
        row(
            "throughput",
            format!(
                "{} operations/s, including the failover",
                group_digits(self.throughput_ops_s)
            ),
        );
        row(
            "latency",
            format!(
                "p50 {} µs, p99 {} µs, max {} µs",
                self.p50_us, self.p99_us, self.max_us
            ),
        );
        row(
            "failover",
            format!(
                "{:.1} ms without a reply after leader n{} was killed",
                self.failover_ms, self.killed
            ),
        );

        let replies: Vec<_> = self
            .replies
            .iter()
            .map(|count| format!("n{} {}", count.node, group_digits(count.replies)))
            .collect();
        row("replies by node", replies.join(", "));
        row(
            &format!("acknowledged {}s lost", judgement.counted),
            judgement.lost_acknowledged.to_string(),
        );
        row(
            &format!("{}s executed twice", judgement.counted),
            judgement.duplicated.to_string(),
        );
        row(
            "linearizable",
            format!(
                "{} ({} {})",
                self.verdict(),
                judgement.parts,
                judgement.parts_name
            ),
        );

        let reason = match &judgement.reason {
            Some(reason) => format!("<pre>{}</pre>", escape_html(reason)),
            None => String::new(),
        };
        format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>HovercRaft \
             demo: {verdict}</title>\n<style>{STYLE}</style></head>\n<body><h1>HovercRaft demo: \
             {verdict}</h1>\n{svg}\n<table>{rows}</table>\n{reason}\n</body></html>\n",
            svg = self.to_svg(),
        )
    }

    fn to_svg(&self) -> String {
        const WIDTH: f64 = 960.0;
        const HEIGHT: f64 = 260.0;
        const LEFT: f64 = 70.0;
        const TOP: f64 = 30.0;
        const BOTTOM: f64 = TOP + HEIGHT;

        let duration_ms = self.replies_by_step.len().max(1) as f64 * STEP_MS as f64;
        let steps_per_second = 1000.0 / STEP_MS as f64;
        let peak = self.replies_by_step.iter().copied().max().unwrap_or(0);
        let y_max = f64::from(peak.max(1));
        let x = |ms: f64| LEFT + ms / duration_ms * WIDTH;
        let y = |count: f64| BOTTOM - count / y_max * HEIGHT;

        let mut area = format!("M{:.1} {BOTTOM:.1}", x(0.0));
        for (step, &count) in self.replies_by_step.iter().enumerate() {
            let from = x((step as u64 * STEP_MS) as f64);
            let to = x(((step as u64 + 1) * STEP_MS) as f64);
            _ = write!(
                area,
                "L{from:.1} {level:.1}L{to:.1} {level:.1}",
                level = y(f64::from(count))
            );
        }
        _ = write!(area, "L{:.1} {BOTTOM:.1}Z", x(duration_ms));

        let mut svg = format!(
            "<svg viewBox=\"0 0 {:.0} {:.0}\" xmlns=\"http://www.w3.org/2000/svg\" role=\"img\" \
             aria-label=\"completed operations per {STEP_MS} ms\">",
            LEFT + WIDTH + 20.0,
            BOTTOM + 50.0
        );
        let mut label = |x: f64, y: f64, anchor: &str, text: &str| {
            _ = write!(
                svg,
                "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>",
                escape_html(text)
            );
        };

        label(
            LEFT,
            TOP - 12.0,
            "start",
            &format!("completed operations per second, in steps of {STEP_MS} ms"),
        );
        for share in [0.0, 0.5, 1.0] {
            let rate = (y_max * share * steps_per_second) as u64;
            label(
                LEFT - 8.0,
                y(y_max * share) + 4.0,
                "end",
                &group_digits(rate),
            );
        }

        let seconds = (duration_ms / 1000.0) as u64;
        for second in 0..=seconds {
            label(
                x(second as f64 * 1000.0),
                BOTTOM + 18.0,
                "middle",
                &format!("{second} s"),
            );
        }

        let killed = format!("leader n{} killed", self.killed);
        label(
            x(self.killed_at_ms),
            BOTTOM + 38.0,
            "middle",
            &format!("{killed}, next reply after {:.0} ms", self.failover_ms),
        );

        _ = write!(
            svg,
            "<rect class=\"gap\" x=\"{:.1}\" y=\"{TOP}\" width=\"{:.1}\" \
             height=\"{HEIGHT}\"/><path class=\"area\" d=\"{area}\"/><line class=\"axis\" \
             x1=\"{LEFT}\" y1=\"{BOTTOM}\" x2=\"{:.1}\" y2=\"{BOTTOM}\"/><line class=\"kill\" \
             x1=\"{kill:.1}\" y1=\"{TOP}\" x2=\"{kill:.1}\" \
             y2=\"{:.1}\"><title>{killed}</title></line></svg>",
            x(self.killed_at_ms),
            self.failover_ms / duration_ms * WIDTH,
            LEFT + WIDTH,
            BOTTOM + 24.0,
            kill = x(self.killed_at_ms),
        );
        svg
    }
}

const STYLE: &str = ":root{color-scheme:light dark}body{font:15px \
                     system-ui,sans-serif;max-width:1050px;margin:2em auto;padding:0 \
                     1em}svg{width:100%;height:auto}text{font:12px \
                     system-ui,sans-serif;fill:currentColor}.area{fill:#2a7de1;fill-opacity:.75}.\
                     axis{stroke:currentColor}.kill{stroke:#d33;stroke-width:2}.gap{fill:#d33;\
                     fill-opacity:.15}table{border-collapse:collapse}th{text-align:left;\
                     font-weight:normal;opacity:.7;padding:.2em 2em .2em 0}pre{overflow-x:auto}";

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn report() -> Report {
        Report {
            nodes: 3,
            mode: "hovercraft".into(),
            killed: 2,
            killed_at_ms: 20.0,
            failover_ms: 10.0,
            replies_by_step: vec![5, 9, 0, 7],
            judgement: Judgement {
                linearizable: true,
                reason: Some("a < b & c".into()),
                ..Judgement::default()
            },
            ..Report::default()
        }
    }

    #[test]
    fn the_json_has_the_documented_keys() {
        let value: serde_json::Value = serde_json::from_str(&report().to_json()).expect("JSON");
        for name in [
            "nodes",
            "mode",
            "operations",
            "throughput_ops_s",
            "p50_us",
            "p99_us",
            "failover_ms",
            "lost_acknowledged",
            "duplicated",
            "linearizable",
        ] {
            assert!(value.get(name).is_some(), "{name} is missing");
        }
        assert!(!report().to_json().contains('\n'));
    }

    #[test]
    fn the_html_report_has_no_external_dependencies() {
        let directory =
            std::env::temp_dir().join(format!("hovercraft-test-report-{}", std::process::id()));
        let html = report().write(&directory).expect("written");
        let text = fs::read_to_string(html).expect("HTML");
        assert!(
            text.contains("<svg")
                && text.contains("leader n2 killed")
                && text.contains("a &lt; b &amp; c")
        );
        let outside = text.replace("http://www.w3.org/2000/svg", "");
        assert!(!outside.contains("http"), "the page must not load anything");
        let json = fs::read_to_string(directory.join("report.json")).expect("JSON");
        let value: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        assert_eq!(value["replies_by_step"], serde_json::json!([5, 9, 0, 7]));
        fs::remove_dir_all(directory).expect("tidy up");
    }
}
