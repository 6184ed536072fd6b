//! Spill files in memory.

use std::collections::BTreeMap;

use warrenmq_queue::{Chunk, LoadedMessage, Release, SpilledMessage};

/// The chunks that have unreleased messages, by ID, with the number of those.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spill {
    chunks: BTreeMap<u64, (BTreeMap<u64, LoadedMessage>, u64)>,
    next_id: u64,
}

impl Spill {
    pub(crate) fn write(&mut self, messages: &[SpilledMessage<'_>]) -> u64 {
        self.next_id += 1;
        self.chunks.insert(self.next_id, Default::default());
        self.extend(self.next_id, messages);
        self.next_id
    }

    pub(crate) fn extend(&mut self, id: u64, messages: &[SpilledMessage<'_>]) {
        let record = |it: &SpilledMessage<'_>| {
            (it.sequence.0, LoadedMessage { message: it.message.clone(), stamp: it.stamp, offset: 0 })
        };
        let (records, live) = self.chunks.get_mut(&id).expect("a released chunk is not extended");
        records.extend(messages.iter().map(record));
        *live += messages.len() as u64;
    }

    pub(crate) fn read(&self, chunk: &Chunk) -> Vec<Option<LoadedMessage>> {
        (chunk.first..chunk.end()).map(|number| self.chunks[&chunk.file].0.get(&number).cloned()).collect()
    }

    pub(crate) fn release(&mut self, releases: Vec<Release>) {
        for release in releases {
            self.chunks.get_mut(&release.file).expect("a chunk is released once").1 -= release.messages;
        }
        self.chunks.retain(|_, (_, live)| *live > 0);
    }

    /// The number of unreleased messages.
    pub(crate) fn live(&self) -> u64 {
        self.chunks.values().map(|(_, live)| live).sum()
    }
}
