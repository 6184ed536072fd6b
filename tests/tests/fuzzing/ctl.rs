//! Commands of `warrenmq ctl`.

use crate::Target;
use crate::http::fill;
use crate::values::Generator;

/// A word in braces is generated.
const COMMANDS: &[&str] = &[
    "add_user {user} {text}",
    "set_user_tags {user} {text} {text}",
    "set_user_limits {user} {any}",
    "set_permissions -p {vhost} {user} {pattern} {pattern} {pattern}",
    "set_topic_permissions {user} {exchange} {pattern} {pattern}",
    "clear_permissions -p {other-vhost} {user}",
    "add_vhost {other-vhost} --description {text} --tags {text}",
    "delete_vhost {other-vhost}",
    "set_cluster_name {text}",
    "set_policy --priority {number} {name} {pattern} {policy}",
    "set_operator_policy {name} {pattern} {policy}",
    "clear_policy -p {vhost} {name}",
    "set_parameter shovel {name} {shovel}",
    "set_global_parameter {name} {any}",
    "list_global_parameters",
    "purge_queue {queue}",
    "delete_queue {new-queue}",
    "browse_messages {queue} --from {number} --count {number} --payload-bytes {number}",
    "move_messages {queue} {queue} --sequences {number}",
    "copy_messages {queue} --to-exchange {exchange} --to-routing-key {text} --sequences {number}",
    "return_messages {queue} --sequences {number}",
    "add_super_stream {new-exchange} --binding-keys {text} --max-age {text}",
    "add_super_stream {new-exchange} --partitions 2 --max-length-bytes {number}",
    "delete_super_stream {new-exchange}",
    "export_stream {queue} --from {number} --count {number}",
    "reset_offset --stream {queue} --reference {text}",
    "close_all_connections -p {other-vhost} {text}",
    "search {text} --limit {number}",
    "trace_on",
    "trace_on",
];

/// The longest word, in bytes. Linux passes 128 KiB at most.
const MAX_WORD_BYTES: usize = 100_000;

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    // A command line cannot contain a null character.
    let words: Vec<String> = g.pick(COMMANDS).split(' ').map(|word| fill(g, word).replace('\0', " ")).collect();
    let words: Vec<&str> = words.iter().map(|word| &word[..word.floor_char_boundary(MAX_WORD_BYTES)]).collect();
    let output = target.node.ctl(&words);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!errors.contains("panicked at") && output.status.code().is_some(), "ctl {}: {errors}", words[0]);
    output.status.success()
}
