//! Queues in the order in which a listing has them, without a row for each: of very many queues a page has few, and a long listing is made piece by piece.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use topology::QueueRecord;

use crate::looks::QueueNumbers;
use crate::{Admin, Row};

/// By what queues are sorted. Where that is the same, virtual host and name decide.
#[derive(Clone, Copy)]
pub enum QueueOrder<'a> {
    /// Virtual host, then name.
    Vhost,
    /// Name, then virtual host.
    Name,
    /// A number, the smallest first.
    Number(&'a (dyn Fn(&str, &QueueNumbers<'_>) -> f64 + Sync)),
}

/// Queues in order.
#[derive(Clone, Debug)]
pub struct QueueList {
    /// In order, so that their places compare as their names do.
    vhosts: Vec<Arc<str>>,
    /// Each with the place of its virtual host, and the number that decides.
    queues: Vec<(f64, u32, Arc<QueueRecord>)>,
    has_name_first: bool,
    is_reversed: bool,
    is_sorted: bool,
    /// How many queues there are in the virtual hosts, whatever their names.
    pub total: usize,
}

impl Admin {
    /// The queues of these virtual hosts whose names are wanted. Virtual hosts that are not there have none.
    pub async fn list_queues(
        &mut self,
        vhosts: &[String],
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
        order: QueueOrder<'_>,
        is_reversed: bool,
    ) -> QueueList {
        let figures = match order {
            QueueOrder::Number(_) => Some(self.queue_figures().await),
            _ => None,
        };
        let mut vhosts: Vec<_> = vhosts.iter().filter_map(|name| self.node.vhost(name)).collect();
        vhosts.sort_unstable_by(|one, other| one.name().cmp(other.name()));
        let (mut queues, mut total) = (Vec::new(), 0);
        for (place, vhost) in (0..).zip(&vhosts) {
            let topology = vhost.read();
            total += topology.queue_count();
            for record in topology.queues().filter(|record| is_wanted(&record.name)) {
                let number = match (order, figures.as_ref().and_then(|figures| figures.get(&record.id))) {
                    (QueueOrder::Number(number), Some(figures)) => {
                        number(vhost.name(), &QueueNumbers::of(record, figures))
                    }
                    _ => 0.0,
                };
                queues.push((number, place, Arc::clone(record)));
            }
        }
        let has_name_first = matches!(order, QueueOrder::Name);
        let vhosts = vhosts.iter().map(|vhost| vhost.name().into()).collect();
        QueueList { vhosts, queues, has_name_first, is_reversed, is_sorted: false, total }
    }

    /// Asks for the numbers of all queues once, for a listing that wants them piece by piece.
    pub async fn survey(&mut self) {
        self.queue_figures().await;
    }

    /// The rows of some queues of a list, by their places, each with its virtual host. One that has gone meanwhile is among them.
    pub async fn queue_rows(
        &mut self,
        list: &mut QueueList,
        places: Range<usize>,
        fields: &[&str],
    ) -> Vec<(Arc<str>, Row)> {
        let some: Vec<(u32, Arc<QueueRecord>)> =
            list.part(places).iter().map(|(_, vhost, record)| (*vhost, Arc::clone(record))).collect();
        let records: Vec<Arc<QueueRecord>> = some.iter().map(|(_, record)| Arc::clone(record)).collect();
        let rows = self.rows_of(&records, fields).await;
        some.iter().zip(rows).map(|((vhost, _), row)| (Arc::clone(&list.vhosts[*vhost as usize]), row)).collect()
    }
}

impl QueueList {
    /// How many queues are in it.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queues.len()
    }

    /// Whether it has none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Has all queues put in order at once, for a listing that wants all of them.
    pub fn sort(&mut self) {
        self.part(0..usize::MAX);
        self.is_sorted = true;
    }

    /// The queues at these places. Only they are put in order: the others are before or behind them.
    fn part(&mut self, places: Range<usize>) -> &[(f64, u32, Arc<QueueRecord>)] {
        let (has_name_first, is_reversed) = (self.has_name_first, self.is_reversed);
        let compare = |one: &(f64, u32, Arc<QueueRecord>), other: &(f64, u32, Arc<QueueRecord>)| -> Ordering {
            let by_vhost = || one.1.cmp(&other.1);
            let by_name = || one.2.name.cmp(&other.2.name);
            let by_text = if has_name_first { by_name().then_with(by_vhost) } else { by_vhost().then_with(by_name) };
            let order = one.0.total_cmp(&other.0).then(by_text);
            if is_reversed { order.reverse() } else { order }
        };
        let start = places.start.min(self.queues.len());
        let end = places.end.min(self.queues.len()).max(start);
        if self.is_sorted {
            return &self.queues[start..end];
        }
        if start > 0 && start < self.queues.len() {
            self.queues.select_nth_unstable_by(start, compare);
        }
        let rest = &mut self.queues[start..];
        if end - start < rest.len() {
            rest.select_nth_unstable_by(end - start, compare);
        }
        let part = &mut rest[..end - start];
        part.sort_unstable_by(compare);
        part
    }
}
