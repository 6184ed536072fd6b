//! Loading single messages, when the delivery order is far from the order on disk.
//!
//! That happens with many priorities, and after messages were requeued or rejected in random order. Reading a whole chunk for each
//! message would then cost hundreds of times the message's size.
//!
//! A record of a run has its own checksum, so it can be read alone. A log entry has only the checksum of its frame. The first read
//! of such an entry therefore leaves a [`Hint`] with the position and checksum of each of its messages.

use crate::host::{Context, Pause};
use crate::slot::State;
use crate::{Admission, Chunk, ChunkKind, LoadedMessage, Machine, Message, MessageRef, Place, Sequence};

/// How many of the next messages in delivery order are considered.
const LOOK_AHEAD: usize = 16;
/// Reading one message alone costs about as much as reading this many bytes of a chunk.
const SINGLE_READ_BYTES: u32 = 16 * 1024;
/// The units of work that such a read counts for.
const SINGLE_READ_UNITS: u32 = 128;

/// Where a message is in its log file. A hint that has become wrong fails its checksum, and the whole entry is read again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hint {
    offset: u32,
    crc: u32,
    envelope_bytes: u16,
    properties_bytes: u16,
}

fn checksum(message: &Message) -> u32 {
    [message.envelope(), message.properties(), message.body_bytes()].into_iter().fold(0, crc32c::crc32c_append)
}

impl Machine {
    /// Whether too few of the next messages are in the chunk of `wanted` to read all of it. `wanted` is the head of its lane, or the
    /// next letter.
    pub(crate) fn is_scattered(&self, wanted: Sequence, chunk: &Chunk) -> bool {
        let Some(slot) = self.slots.get(wanted.0).filter(|slot| !slot.is_estimated()) else { return false };
        let upcoming = match &self.upkeep {
            Some(upkeep) if slot.state == State::Leaving => upkeep.letters.upcoming(LOOK_AHEAD),
            // The lanes do not show the delivery order of groups.
            _ if self.groups().is_some() => return false,
            _ => self.ready.upcoming(self.key_of(wanted, slot).lane, LOOK_AHEAD),
        };
        let near = upcoming.iter().filter(|number| (chunk.first..chunk.end()).contains(number)).count();
        near < upcoming.len() && near as u32 * SINGLE_READ_BYTES < chunk.bytes && chunk.records() as usize > 2 * near
    }

    /// Caches one indexed message, unless it is lost.
    pub(crate) fn load_alone<A: Admission>(
        &mut self,
        wanted: Sequence,
        mut chunk: Chunk,
        cx: &mut Context<'_, A>,
    ) -> Result<(), Pause> {
        if let ChunkKind::Run { .. } = chunk.kind {
            chunk = chunk.part(wanted.0, wanted.0 + 1, 1);
        } else if let Some(message) = self.read_hinted(wanted, chunk.file, cx)? {
            self.cache(wanted, message, cx.now);
            return Ok(());
        }
        for (sequence, LoadedMessage { message, offset, .. }) in self.read(&chunk, cx)? {
            if sequence == wanted {
                self.cache(sequence, message, cx.now);
            } else if self.slots.get(sequence.0).is_some()
                && let Ok(properties_bytes) = u16::try_from(message.properties().len())
            {
                let (crc, envelope_bytes) = (checksum(&message), message.envelope().len() as u16);
                self.need_upkeep().hints.insert(sequence.0, Hint { offset, crc, envelope_bytes, properties_bytes });
            }
        }
        Ok(())
    }

    fn read_hinted<A: Admission>(
        &mut self,
        wanted: Sequence,
        file: u64,
        cx: &mut Context<'_, A>,
    ) -> Result<Option<Message>, Pause> {
        let hint = self.upkeep.as_ref().and_then(|upkeep| upkeep.hints.get(wanted.0)).filter(|_| !*cx.is_unreadable);
        let Some(&Hint { offset, crc, envelope_bytes, properties_bytes }) = hint else { return Ok(None) };
        let len = u32::from(envelope_bytes) + u32::from(properties_bytes) + self.slot_mut(wanted).body_bytes;
        cx.spend(SINGLE_READ_UNITS)?;
        self.tally.read += 1;
        let reference =
            MessageRef { buffer: 0, start: 0, len, envelope_bytes, properties_bytes: properties_bytes.into() };
        let message = cx.host.read_unchecked(Place { file, offset }, len).and_then(|bytes| reference.resolve(&[bytes]));
        Ok(message.filter(|message| checksum(message) == crc))
    }
}
