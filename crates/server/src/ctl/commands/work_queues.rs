//! Pauses, queue updates and message groups.

use super::{Command, Section, command, query};

pub(super) const SECTIONS: &[Section] = &[("Work queues", WORK_QUEUES)];

const WORK_QUEUES: &[Command] = &[
    command(
        "pause_queue",
        "[-p <vhost>] <queue>",
        1,
        1,
        "Stops the deliveries of a queue; it keeps its consumers and accepts messages",
        "Pausing queue '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "resume_queue",
        "[-p <vhost>] <queue>",
        1,
        1,
        "Resumes the deliveries of a paused queue",
        "Resuming queue '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "update_queue",
        "[-p <vhost>] <queue> <arguments>",
        2,
        2,
        "Merges a JSON object into the arguments of a durable queue; null removes an argument",
        "Updating queue '{0}' in vhost '{vhost}' ...",
    ),
    query(
        "list_message_groups",
        "[-p <vhost>] <queue> [--count <n>]",
        1,
        1,
        "Lists the message groups of a queue that have the most ready messages",
        "Listing message groups of queue '{0}' in vhost '{vhost}' ...",
    ),
];
