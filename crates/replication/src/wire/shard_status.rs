//! The status of a shard, which its leader sends to all nodes. Nodes without a replica have no other source for it.

use cluster::{Configuration, MAX_MEMBERS, MemberId};
use storage::{GroupId, Index, Term};
use topology::ShardId;

use super::Read;
use super::fields::{Reader, Writer};

/// What the leader of a durable shard announces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// The leader's term.
    pub term: Term,
    /// Its commit index.
    pub committed: Index,
    /// The committed configuration.
    pub configuration: Configuration,
    /// The index of the entry that created `configuration`.
    pub configured_at: Index,
    /// The members that have not caught up.
    pub lagging: Vec<MemberId>,
    /// The number of queues and streams.
    pub queues: u64,
    /// The size of their messages.
    pub bytes: u64,
    /// The published messages that the leader's node has applied since it started.
    pub messages: u64,
}

pub(super) fn put_shard_status(out: &mut Writer, status: &ShardStatus) {
    let ShardStatus { shard, term, committed, configuration, configured_at, lagging, queues, bytes, messages } = status;
    let group = u64::from(durable::shard_group(*shard).0);
    [group, term.0, committed.0, configured_at.0, *queues, *bytes, *messages].into_iter().for_each(|it| out.number(it));
    let Configuration { voters, learners, outgoing, learners_next } = configuration;
    for members in [voters, learners, outgoing, learners_next, lagging] {
        out.number(members.len() as u64);
        members.iter().for_each(|member| out.number(member.raw()));
    }
}

pub(super) fn read_shard_status(input: &mut Reader<'_>) -> Read<ShardStatus> {
    let shard = durable::group_shard(GroupId(input.as_()?)).filter(|shard| shard.0 < ShardId::MAX_COUNT)?;
    let (term, committed, configured_at) = (Term(input.number()?), Index(input.number()?), Index(input.number()?));
    let (queues, bytes, messages) = (input.number()?, input.number()?, input.number()?);
    let mut members = || -> Read<Vec<MemberId>> {
        let count = input.as_::<usize>().filter(|count| *count <= MAX_MEMBERS)?;
        (0..count).map(|_| MemberId::from_raw(input.number()?)).collect()
    };
    let configuration =
        Configuration { voters: members()?, learners: members()?, outgoing: members()?, learners_next: members()? };
    let lagging = members()?;
    let status = ShardStatus { shard, term, committed, configuration, configured_at, lagging, queues, bytes, messages };
    status.configuration.is_valid().then_some(status)
}
