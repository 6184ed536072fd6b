//! The result of a run as a page that needs nothing beside itself. It is made of the JSON, so it shows what programs get.

use std::fmt::Write as _;

use serde_json::Value;

use crate::chart::{Chart, short, step};

/// Labels of a time axis, about.
const TIMES: f64 = 8.0;
/// What of the result is named in the table, if it is there.
const FIGURES: [(&str, &str); 23] = [
    ("/published", "published"),
    ("/publish_rate", "published per second"),
    ("/confirmed", "confirmed"),
    ("/nacked", "refused"),
    ("/returned", "returned"),
    ("/received", "received"),
    ("/receive_rate", "received per second"),
    ("/lost", "lost"),
    ("/duplicated", "duplicated"),
    ("/duplicated_unflagged", "duplicated without the redelivered flag"),
    ("/out_of_order", "out of order"),
    ("/calls", "calls"),
    ("/rate", "per second"),
    ("/cycles", "connections opened and closed"),
    ("/declare/rate", "declares per second"),
    ("/delete/rate", "deletes per second"),
    ("/connections", "connections"),
    ("/rss_bytes_per_connection", "memory per connection, bytes"),
    ("/server/cpu_s", "broker: CPU seconds"),
    ("/server/messages_per_cpu_s", "broker: messages per CPU second"),
    ("/server/rss_peak_bytes", "broker: peak memory, bytes"),
    ("/server/written_bytes", "broker: written to disk, bytes"),
    ("/server/written_per_payload_byte", "broker: bytes written per payload byte"),
];
/// Tables of times in a result.
const TIMES_OF: [(&str, &str); 6] = [
    ("/latency_us", "publish to delivery, or request to response"),
    ("/confirm_us", "publish to confirm"),
    ("/open_us", "opening a connection"),
    ("/cycle_us", "opening and closing"),
    ("/declare/us", "declaring a queue"),
    ("/delete/us", "deleting a queue"),
];
const PERCENTILES: [(&str, &str); 6] =
    [("p50", "50 %"), ("p75", "75 %"), ("p95", "95 %"), ("p99", "99 %"), ("p999", "99.9 %"), ("max", "all")];

const HEAD: &str = r#"<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<style>
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif }
body { max-width: 60em; margin: 2em auto; padding: 0 1em }
table { border-collapse: collapse; margin: 1em 0 } td, th { padding: .15em .8em .15em 0; text-align: right }
td:first-child, th:first-child { text-align: left } tr { border-bottom: 1px solid #8884 }
figure { margin: 2em 0 } figcaption b { margin-left: 1em; font-weight: normal }
svg { width: 100%; font-size: 11px } svg text { fill: currentColor }
.grid { stroke: #8884 } .line { fill: none; stroke-width: 1.5 } pre { white-space: pre-wrap; overflow-wrap: anywhere }
</style>
"#;

/// The page.
pub(crate) fn page(result: &Value) -> String {
    let mut page = HEAD.to_owned();
    let label = result["label"].as_str().filter(|label| !label.is_empty()).unwrap_or("Load test");
    let (label, mode) = (escaped(label), result["mode"].as_str().unwrap_or_default());
    let _ = writeln!(page, "<title>{label}</title><h1>{label}</h1><p>warrenmq perf {mode}</p>");
    for error in result["errors"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        let _ = writeln!(page, "<p><strong>Error:</strong> {}</p>", escaped(error));
    }
    page.push_str("<table>");
    for (path, name) in FIGURES {
        if let Some(value) = result.pointer(path).and_then(Value::as_f64) {
            let _ = write!(page, "<tr><td>{name}<td>{}", grouped(value));
        }
    }
    page.push_str("</table>\n");
    write_series(&mut page, &result["series"]);
    write_times(&mut page, result);
    let json = escaped(&serde_json::to_string_pretty(result).unwrap_or_default());
    let _ = writeln!(page, "<details><summary>Full result as JSON</summary><pre>{json}</pre></details>");
    page
}

/// What changed over time.
fn write_series(page: &mut String, series: &Value) {
    let list = |key: &str| series[key].as_array().map(Vec::as_slice).unwrap_or_default();
    let x: Vec<f64> = list("at_s").iter().filter_map(Value::as_f64).collect();
    let Some(&last) = x.last() else { return };
    let every = step(last / TIMES);
    let labels = || {
        let first = (x[0] / every).ceil() as u64;
        (first..).map(|n| n as f64 * every).take_while(|&at| at <= last).map(|at| (at, format!("{} s", short(at))))
    };
    let mut write = |title, unit, lines: &[(&'static str, &str)]| {
        let lines = lines.iter().map(|&(name, key)| (name, list(key))).collect();
        Chart { title, unit, x: &x, x_labels: labels().collect(), lines }.write(page);
    };
    write(
        "Messages per second",
        "",
        &[("published", "published"), ("received", "received"), ("confirmed", "confirmed")],
    );
    write(
        "Publish to delivery",
        " µs",
        &[("50 %", "latency_p50_us"), ("95 %", "latency_p95_us"), ("99 %", "latency_p99_us")],
    );
    write(
        "Publish to confirm",
        " µs",
        &[("50 %", "confirm_p50_us"), ("95 %", "confirm_p95_us"), ("99 %", "confirm_p99_us")],
    );
    write("Broker CPU cores in use", "", &[("processors", "cpu")]);
    write("Broker memory", "B", &[("resident", "rss_bytes")]);
}

/// How times are distributed.
fn write_times(page: &mut String, result: &Value) {
    let tables: Vec<_> = TIMES_OF
        .into_iter()
        .filter_map(|(path, name)| Some((name, result.pointer(path).filter(|times| times.is_object())?)))
        .collect();
    if tables.is_empty() {
        return;
    }
    page.push_str("<table><tr><th>within µs");
    for (_, title) in PERCENTILES {
        let _ = write!(page, "<th>{title}");
    }
    for (name, times) in &tables {
        let _ = write!(page, "<tr><td>{name}");
        for (key, _) in PERCENTILES {
            let _ = write!(page, "<td>{}", times[key].as_f64().map(grouped).unwrap_or_default());
        }
    }
    page.push_str("</table>\n");
    let x: Vec<f64> = (0..PERCENTILES.len()).map(|place| place as f64).collect();
    for (title, times) in tables {
        let values: Vec<Value> = PERCENTILES.iter().map(|(key, _)| times[*key].clone()).collect();
        let x_labels = x.iter().zip(PERCENTILES).map(|(&at, (_, label))| (at, label.to_owned())).collect();
        Chart { title, unit: " µs", x: &x, x_labels, lines: vec![("within", &values)] }.write(page);
    }
}

/// Thousands apart, and decimals only of small numbers.
fn grouped(value: f64) -> String {
    if value.fract() != 0.0 && value.abs() < 1000.0 {
        return short(value);
    }
    let digits = format!("{:.0}", value.abs());
    let mut text = String::from(if value < 0.0 { "-" } else { "" });
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_was_measured_is_on_the_page_and_text_stays_text() {
        let result = json!({
            "label": "<script>", "mode": "load", "published": 1_234_567, "receive_rate": 2.5, "lost": null,
            "latency_us": { "p50": 1, "p75": 2, "p95": 3, "p99": 4, "p999": 5, "max": 6 },
            "series": { "at_s": [1.0, 2.0], "published": [10, 20], "received": [5, null] },
            "errors": ["a & b"],
        });
        let page = page(&result);
        assert!(page.contains("<td>1,234,567") && page.contains("<td>2.5"), "{page}");
        assert!(!page.contains("<script>") && page.contains("a &amp; b"), "{page}");
        assert!(!page.contains("<td>lost"), "what is not known is not there");
        assert_eq!(page.matches("<svg").count(), 2, "rates, and how latencies are distributed");
    }

    #[test]
    fn numbers_are_grouped() {
        let numbers: Vec<String> = [0.0, 999.0, 1000.0, 1234567.4, 0.25].into_iter().map(grouped).collect();
        assert_eq!(numbers, ["0", "999", "1,000", "1,234,567", "0.25"]);
    }
}
