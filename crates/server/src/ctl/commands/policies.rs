//! Policies and parameters.

use super::{Command, Section, command, query};

/// By subject, in the order of the help.
pub(super) const SECTIONS: &[Section] = &[("Policies", POLICIES), ("Parameters", PARAMETERS)];

const POLICIES: &[Command] = &[
    command(
        "set_policy",
        "[-p <vhost>] [--priority <priority>] [--apply-to <apply-to>] <name> <pattern> <definition>",
        3,
        3,
        "Sets a policy for queues and exchanges whose names match",
        "Setting policy \"{0}\" for pattern \"{1}\" to \"{2}\" with priority \"{priority}\" for vhost \"{vhost}\" ...",
    ),
    command(
        "clear_policy",
        "[-p <vhost>] <name>",
        1,
        1,
        "Removes a policy",
        "Clearing policy \"{0}\" on vhost \"{vhost}\" ...",
    ),
    query(
        "list_policies",
        "[-p <vhost>]",
        0,
        0,
        "Lists the policies of a virtual host",
        "Listing policies for vhost \"{vhost}\" ...",
    ),
    command(
        "set_operator_policy",
        "[-p <vhost>] [--priority <priority>] [--apply-to <apply-to>] <name> <pattern> <definition>",
        3,
        3,
        "Sets an operator policy, whose limits override those of regular policies",
        "Setting operator policy override \"{0}\" for pattern \"{1}\" to \"{2}\" with priority \"{priority}\" for vhost \"{vhost}\" ...",
    ),
    command(
        "clear_operator_policy",
        "[-p <vhost>] <name>",
        1,
        1,
        "Removes an operator policy",
        "Clearing operator policy \"{0}\" on vhost \"{vhost}\" ...",
    ),
    query(
        "list_operator_policies",
        "[-p <vhost>]",
        0,
        0,
        "Lists the operator policies of a virtual host",
        "Listing operator policy overrides for vhost \"{vhost}\" ...",
    ),
    query(
        "list_policies_that_match",
        "[-p <vhost>] [--object-type queue|exchange] <name>",
        1,
        1,
        "Lists the policies that match a queue or an exchange, the effective one first",
        "Listing policies that match {object_type} '{0}' in vhost '{vhost}' ...",
    ),
    query(
        "list_policies_with_classic_queue_mirroring",
        "",
        0,
        0,
        "Lists policies with queue mirroring keys, which are ignored",
        "Listing policies with classic queue mirroring ...",
    ),
    query(
        "list_operator_policies_with_classic_queue_mirroring",
        "",
        0,
        0,
        "Lists operator policies with queue mirroring keys, which are ignored",
        "Listing operator policies with classic queue mirroring ...",
    ),
    query(
        "check_if_cluster_has_classic_queue_mirroring_policy",
        "",
        0,
        0,
        "Fails if any policy has queue mirroring keys",
        "Checking if cluster has any classic queue mirroring policy ...",
    ),
];

const PARAMETERS: &[Command] = &[
    command(
        "set_parameter",
        "[-p <vhost>] <component> <name> <value>",
        3,
        3,
        "Sets a runtime parameter of a component in a virtual host",
        "Setting runtime parameter \"{1}\" for component \"{0}\" to \"{2}\" in vhost \"{vhost}\" ...",
    ),
    command(
        "clear_parameter",
        "[-p <vhost>] <component> <name>",
        2,
        2,
        "Removes a runtime parameter of a virtual host",
        "Clearing runtime parameter \"{1}\" for component \"{0}\" on vhost \"{vhost}\" ...",
    ),
    query(
        "list_parameters",
        "[-p <vhost>]",
        0,
        0,
        "Lists the runtime parameters of a virtual host",
        "Listing runtime parameters for vhost \"{vhost}\" ...",
    ),
    command(
        "set_global_parameter",
        "<name> <value>",
        2,
        2,
        "Sets a global runtime parameter",
        "Setting global runtime parameter \"{0}\" to \"{1}\" ...",
    ),
    command(
        "clear_global_parameter",
        "<name>",
        1,
        1,
        "Removes a global runtime parameter",
        "Clearing global runtime parameter \"{0}\" ...",
    ),
    query(
        "list_global_parameters",
        "",
        0,
        0,
        "Lists global runtime parameters",
        "Listing global runtime parameters ...",
    ),
];
