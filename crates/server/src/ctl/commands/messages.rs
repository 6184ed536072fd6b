//! Messages in queues, what is wrong, and where something is.

use super::{Command, MANY, Section, command, query};

/// By subject, in the order of the help.
pub(super) const SECTIONS: &[Section] = &[("Messages, problems and search", MESSAGES)];

const MESSAGES: &[Command] = &[
    query(
        "problems",
        "",
        0,
        0,
        "Lists current problems in the cluster, with causes and next steps",
        "Checking for problems ...",
    ),
    query(
        "search",
        "<text> [--limit <n>]",
        1,
        1,
        "Finds queues, exchanges, connections, users and other objects by part of their name",
        "Searching for '{0}' ...",
    ),
    query(
        "peek",
        "[-p <vhost>] <queue> <position>",
        2,
        2,
        "Shows the ready message at a position of a queue, counted from 1 in the order of arrival",
        "Peeking at quorum queue {0} at position {1} on node {node} ...",
    ),
    query(
        "browse_messages",
        "[-p <vhost>] <queue> [<column>...] [--from <sequence>] [--count <n>] [--payload-bytes <n>] [<condition>...]",
        1,
        MANY,
        "Shows a queue's messages without removing them. Conditions: --state ready|unacked|all, --text <text>, \
         --exchange <name>, --routing-key <key>, --header <name>[:<value>], --reason <last dead-letter reason>, \
         --after <Unix time in ms>, --before <Unix time in ms>",
        "Browsing queue '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "move_messages",
        "[-p <vhost>] <queue> [<other queue> | --to-exchange <exchange> [--to-routing-key <key>]] [--sequences <n>,<n>... [--generation <value>]] [<condition>...] [--dry-run]",
        1,
        2,
        "Moves ready messages to another queue or to an exchange. Takes the conditions of browse_messages; without \
         any, moves all ready messages",
        "Moving messages of queue '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "copy_messages",
        "[-p <vhost>] <queue> [<other queue> | --to-exchange <exchange> [--to-routing-key <key>]] [--sequences <n>,<n>... [--generation <value>]] [<condition>...] [--dry-run]",
        1,
        2,
        "Copies messages to another queue or to an exchange. Takes the same options as move_messages",
        "Copying messages of queue '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "return_messages",
        "[-p <vhost>] <queue> [--sequences <n>,<n>... [--generation <value>]] [<condition>...] [--dry-run]",
        1,
        1,
        "Returns dead-lettered messages to the queue that first dead-lettered them",
        "Returning dead-lettered messages of queue '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "delete_messages",
        "[-p <vhost>] <queue> --sequences <n>,<n>... [--generation <value>] | <condition>... [--dry-run]",
        1,
        1,
        "Deletes selected ready messages; use purge_queue to delete all",
        "Deleting messages of queue '{0}' in vhost '{vhost}' ...",
    ),
    query(
        "list_delayed_messages",
        "[-p <vhost>] <exchange> [<column>...] [--count <n>] [--payload-bytes <n>] [<condition>...]",
        1,
        MANY,
        "Shows the messages that wait in a delayed exchange, 20 by default. Conditions: --message-id <id>, \
         --correlation-id <id>, --text <text>, --exchange <name>, --routing-key <key>, --header <name>[:<value>], \
         --due-after <Unix time in ms>, --due-before <Unix time in ms>",
        "Listing delayed messages of exchange '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "delete_delayed_messages",
        "[-p <vhost>] <exchange> <condition>... [--dry-run]",
        1,
        1,
        "Deletes messages of a delayed exchange. Takes the conditions of list_delayed_messages",
        "Deleting delayed messages of exchange '{0}' in vhost '{vhost}' ...",
    ),
    command(
        "reschedule_delayed_messages",
        "[-p <vhost>] <exchange> --delay <ms> [<condition>...] [--dry-run]",
        1,
        1,
        "Gives messages of a delayed exchange a new delay, counted from now; 0 routes them. Takes the conditions of \
         list_delayed_messages; without any, reschedules all messages",
        "Rescheduling delayed messages of exchange '{0}' in vhost '{vhost}' ...",
    ),
    query(
        "list_message_actions",
        "",
        0,
        0,
        "Shows the progress of move, copy, return, delete and reschedule actions on all nodes",
        "Listing message actions ...",
    ),
    command(
        "stop_message_action",
        "<id>",
        1,
        1,
        "Stops a message action; messages that were already moved are not moved back",
        "Stopping action {0} ...",
    ),
];

/// Whether a command says by itself what it would do.
pub(in crate::ctl) fn has_trial(name: &str) -> bool {
    matches!(name, "move_messages" | "copy_messages" | "return_messages" | "delete_messages")
        || matches!(name, "delete_delayed_messages" | "reschedule_delayed_messages")
}
