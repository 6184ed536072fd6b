//! The end of a migration: both brokers side by side, queue by queue.

use std::fmt::Write as _;

use shovel::Counts;

use crate::definitions::{Definitions, Refusal, label};
use crate::text::{count, many};
use crate::vhost::{Queue, Vhost};

/// A line of the table.
struct Row {
    name: String,
    columns: [String; 7],
}

/// What came of it.
#[derive(Debug)]
pub(crate) struct Report<'a> {
    /// Of the old and the new broker.
    pub(crate) names: [&'static str; 2],
    pub(crate) vhosts: Vec<&'a Vhost>,
    /// What the new broker would not have.
    pub(crate) refused: &'a [Refusal],
    /// What it does not have, whatever the reason.
    pub(crate) missing: &'a Definitions,
}

fn row(vhost: &str, name: &str, queue: &Queue) -> Row {
    let [over, back] = queue.moved();
    let ready = |counts: Option<Counts>| counts.map_or_else(|| "gone".to_owned(), |counts| count(counts.ready.into()));
    let [old, new] = queue.counts;
    let mut note = queue.trouble.clone().unwrap_or_default();
    if queue.has_old_consumers() {
        note = "has consumers".to_owned();
    }
    let columns = [
        queue.kind.clone(),
        count(queue.before.unwrap_or_default().into()),
        count(over),
        count(back),
        ready(old),
        ready(new),
        note,
    ];
    // As in listings of `rabbitmqctl`, the usual virtual host goes without saying.
    let name = if vhost == "/" { name.to_owned() } else { format!("{vhost}: {name}") };
    Row { name, columns }
}

impl Report<'_> {
    /// Messages that are still at the old broker.
    pub(crate) fn left(&self) -> u64 {
        self.vhosts.iter().flat_map(|vhost| vhost.queues.values()).map(Queue::left).sum()
    }

    /// For people.
    pub(crate) fn text(&self) -> String {
        let [old, new] = self.names;
        let head = ["type", "before", "moved", "back", &format!("in {old}"), &format!("in {new}"), ""];
        let mut rows = vec![Row { name: "queue".to_owned(), columns: head.map(str::to_owned) }];
        for vhost in &self.vhosts {
            rows.extend(vhost.queues.iter().map(|(name, queue)| row(&vhost.name, name, queue)));
        }
        let name_width = rows.iter().map(|row| row.name.chars().count()).max().unwrap_or_default();
        let widths: Vec<usize> = (0..head.len())
            .map(|place| rows.iter().map(|row| row.columns[place].len()).max().unwrap_or_default())
            .collect();
        let mut out = String::new();
        for Row { name, columns } in &rows {
            let [kind, numbers @ .., note] = columns;
            let mut line = format!("{name:name_width$}  {kind:width$}", width = widths[0]);
            for (number, width) in numbers.iter().zip(&widths[1..]) {
                let _ = write!(line, "  {number:>width$}");
            }
            let _ = writeln!(out, "{}", format!("{line}  {note}").trim_end());
        }
        let queues = || self.vhosts.iter().flat_map(|vhost| vhost.queues.values());
        let moved: u64 = queues().map(|queue| queue.moved()[0]).sum();
        let again: u64 = queues().map(Queue::again).sum();
        let left = queues().filter(|queue| queue.left() > 0).count() as u64;
        let _ = writeln!(
            out,
            "\n{} moved. {} left in {old}, in {} of {}.",
            many(moved, "message"),
            count(self.left()),
            count(left),
            many(queues().count() as u64, "queue")
        );
        if again > 0 {
            let _ = writeln!(
                out,
                "{} had already been delivered by {old}. They have the x-redelivered header, and some may be \
                 duplicates.",
                many(again, "message")
            );
        }
        for Refusal { what, why } in self.refused {
            let _ = writeln!(out, "Not migrated: {what}: {why}");
        }
        let is_told = |what: &String| self.refused.iter().any(|refusal| refusal.what == *what);
        for what in self.missing.iter().map(|(key, item)| label(key.section(), item)).filter(|what| !is_told(what)) {
            let _ = writeln!(out, "Missing from {new}: {what}");
        }
        out
    }
}
