//! Plugins (`rabbitmq-plugins`).

use super::{Command, MANY, Section, command, query};

/// By subject, in the order of the help.
pub(super) const SECTIONS: &[Section] = &[("Plugins", PLUGINS)];

const PLUGINS: &[Command] = &[
    query(
        "list",
        "[<pattern>] [--enabled] [--implicitly-enabled] [--minimal] [--verbose]",
        0,
        1,
        "Lists plugins; supported RabbitMQ plugins are built in and enabled",
        "Listing plugins with pattern \"{pattern}\" ...",
    ),
    command(
        "enable",
        "<plugin>... | --all [--offline]",
        0,
        MANY,
        "Adds plugins to the enabled plugins file",
        "Enabling {plugins} on node {node}{plugin_lines}",
    ),
    command(
        "disable",
        "<plugin>... | --all [--offline]",
        0,
        MANY,
        "Removes plugins from the enabled plugins file",
        "Disabling {plugins} on node {node}{plugin_lines}",
    ),
    command(
        "set",
        "[<plugin>...] [--offline]",
        0,
        MANY,
        "Replaces the contents of the enabled plugins file",
        "Enabling plugins on node {node}{plugin_lines}",
    ),
    query(
        "is_enabled",
        "<plugin>... [--offline]",
        1,
        MANY,
        "Fails if a plugin is unsupported or disabled",
        "Asking node {node} if {which_plugins} enabled...",
    ),
    query(
        "directories",
        "[--offline]",
        0,
        0,
        "Shows the location of the enabled plugins file",
        "Listing plugin directories used by node {node}",
    ),
];
