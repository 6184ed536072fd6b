//! The final report: both brokers side by side, queue by queue, and everything that was not migrated.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use shovel::Counts;

use crate::changes::Problems;
use crate::definitions::Key;
use crate::queue::Queue;
use crate::text::{count, many};
use crate::verification::Remainder;
use crate::vhost::Vhost;

/// A line of the table.
struct Row {
    name: String,
    columns: [String; 7],
}

/// The result of a migration.
#[derive(Debug)]
pub(crate) struct Report<'a> {
    /// The names of the source and the target.
    pub(crate) names: [&'static str; 2],
    pub(crate) vhosts: &'a BTreeMap<String, Vhost>,
    pub(crate) remainders: BTreeMap<Key, Remainder>,
    pub(crate) problems: Problems,
    /// What the operator should know although the migration is complete.
    pub(crate) warnings: Vec<String>,
}

fn row(vhost: &str, name: &str, queue: &Queue) -> Row {
    let [over, back] = queue.totals().moved;
    let ready = |counts: Option<Counts>| counts.map_or_else(|| "gone".to_owned(), |counts| count(counts.ready.into()));
    let [source, target] = queue.counts;
    let columns = [
        queue.rules.kind.clone(),
        count(queue.before.unwrap_or_default().into()),
        count(over),
        count(back),
        ready(source),
        ready(target),
        if queue.has_consumers(0) { "has consumers" } else { "" }.to_owned(),
    ];
    // As in `rabbitmqctl`, the default virtual host is not named.
    let name = if vhost == "/" { name.to_owned() } else { format!("{vhost}: {name}") };
    Row { name, columns }
}

impl Report<'_> {
    pub(crate) fn is_complete(&self) -> bool {
        self.remainders.is_empty() && self.problems.is_empty()
    }

    fn table(&self) -> String {
        let [source, target] = self.names;
        let head = ["type", "before", "moved", "back", &format!("in {source}"), &format!("in {target}"), ""];
        let mut rows = vec![Row { name: "queue".to_owned(), columns: head.map(str::to_owned) }];
        for vhost in self.vhosts.values() {
            rows.extend(vhost.queues.iter().map(|(name, queue)| row(&vhost.name, name, queue)));
        }
        let name_width = rows.iter().map(|row| row.name.chars().count()).max().unwrap_or_default();
        let width = |column: usize| rows.iter().map(|row| row.columns[column].len()).max().unwrap_or_default();
        let widths: Vec<usize> = (0..head.len()).map(width).collect();
        let mut out = String::new();
        for Row { name, columns } in &rows {
            let [kind, numbers @ .., note] = columns;
            let mut line = format!("{name:name_width$}  {kind:width$}", width = widths[0]);
            for (number, width) in numbers.iter().zip(&widths[1..]) {
                let _ = write!(line, "  {number:>width$}");
            }
            let _ = writeln!(out, "{}", format!("{line}  {note}").trim_end());
        }
        out
    }

    pub(crate) fn text(&self) -> String {
        let (source, mut out) = (self.names[0], self.table());
        let totals = || self.vhosts.values().flat_map(|vhost| vhost.queues.values()).map(Queue::totals);
        let _ = writeln!(
            out,
            "\n{} moved. {} left in {source}, in {} of {}.",
            many(totals().map(|totals| totals.moved[0]).sum(), "message"),
            count(self.remainders.values().filter_map(|remainder| remainder.messages).sum()),
            count(self.remainders.len() as u64),
            many(totals().count().max(self.remainders.len()) as u64, "queue")
        );
        let redelivered: u64 = totals().map(|totals| totals.redelivered).sum();
        if redelivered > 0 {
            let _ = writeln!(
                out,
                "{} had already been delivered by {source}. They have the x-redelivered header, and some may be duplicates.",
                many(redelivered, "message")
            );
        }
        for warning in &self.warnings {
            let _ = writeln!(out, "Note: {warning}");
        }
        for (key, reason) in &self.problems {
            let _ = writeln!(out, "Not migrated: {key}: {reason}");
        }
        for (key, remainder) in &self.remainders {
            let _ = writeln!(out, "Not migrated: {key}: {remainder}");
        }
        out
    }
}
