//! The page about compatibility, `docs/compatibility.md`, made of the scripts.

use super::script::{Action, Answer, Chapter, Reason, Script, Step};
use std::fmt::Write as _;

const INTRODUCTION: &str = "\
# Compatibility with RabbitMQ

This page is made from `tests/conformance/`: conversations with a broker that were had with RabbitMQ and are had with
WarrenMQ in each test run, answer by answer. What a broker says of itself (platform, copyright, name) and names that it makes up are
its own. Do not edit the page; `cargo run -p warrenmq-tests --example conformance -- page` writes it.
";

const CLUSTERS: &str = "
## In a cluster

What is kept when a node is lost, and what is not. `tests/tests/cluster/queues_of_clusters.rs` and `exchanges_of_clusters.rs` kill nodes to see.

- Durable queues of all types go on from where they were: messages and their order, times to live, `x-expires`, counts of failures, what is held back, dead
  letters on their way (one may come twice), and who is the single active consumer. A quorum queue of RabbitMQ promises as much; its classic queues wait for their node.
- What an `x-delayed-message` exchange holds back is in durable queues, too. With RabbitMQ's plugin it is on one node.
- The keys of `x-message-deduplication` exchanges and the last messages of `x-recent-history` exchanges are in the memory of each node, as with RabbitMQ's plugins. The others know
  them a moment after the message has arrived, and a node that starts asks for them. They are gone when all nodes were stopped. Two messages with the same key that come to
  two nodes in the same moment may both pass; a queue with `x-message-deduplication` takes one of them, and knows its keys as long as it has the messages.
- Queues that are exclusive or not durable are on the node of their connection, and go with it. For the moment that their end takes, another connection gets 405
  (`RESOURCE_LOCKED`) for the name, as from RabbitMQ.
- `x-local-random` exchanges know the queues of the publisher's node, and durable queues, which are on all nodes.
- Direct replies reach requesters on all nodes. Whoever declares a reply address learns whether the requester is there; a mandatory reply comes back when its node or channel is known to be
  gone.
";

const TLS: &str = "
## TLS

The keys of RabbitMQ's guide to TLS are taken; [administration.md](administration.md#tls-for-clients) says what each does. The differences:

- TLS 1.2 and 1.3, and ciphers with forward secrecy and authenticated encryption. Older versions, other ciphers, renegotiation, Diffie-Hellman parameters and shared keys are not there; a
  key that asks for them is named in the log.
- Revocation lists are read from a directory, and not fetched from where certificates say that they are.
- Any certificate in `ssl_options.cacertfile` is trusted, one between a root and its clients, too. RabbitMQ wants the root beside it.
- Of `subject_alternative_name` the type `ip` is an address as text, `10.0.0.1`; RabbitMQ takes its bytes.
";

const AMQP_1_0: &str = "
## AMQP 1.0

The port that speaks 0-9-1 speaks 1.0 as well, with TLS, too: the first eight bytes decide. Queues, exchanges, users, limits and policies are the same for clients of both.
`tests/clients/python/test_proton.py` has conversations with Apache Qpid Proton, `tests/tests/node/amqp10.rs` some byte by byte. There are:

- All logins that 0-9-1 has (SASL PLAIN, AMQPLAIN, ANONYMOUS, EXTERNAL); virtual hosts by `hostname` `vhost:NAME`; sessions, links, credit, drain, messages in many frames, all outcomes.
- Addresses of version 2: `/queues/:queue`, `/exchanges/:exchange/:routing-key`, `/exchanges/:exchange`, targets without an address, temporary queues of dynamic links, and direct
  replies (`rabbitmq:volatile-queue`), for one link of a session.
- Addresses of version 1 (`/queue/:queue`, `:queue`, `/exchange/:exchange/:key`, `/topic/:key`, `/amq/queue/:queue`). RabbitMQ 4.3 refuses them;
  `deprecated_features.permit.amqp_address_v1 = false` does so here.
- `/management`: queues, exchanges and bindings are declared, read, purged and removed.
- The outcome `modified` with message annotations: the next consumer of a quorum queue gets them with the message, and so does its dead-letter exchange, which can route by them.
  `x-opt-delivery-time` says when the message is to come again, in milliseconds since 1970.
- Consumers of quorum queues are told whether they are the single active one: `rabbitmq:active` among the properties of a `flow`.
- All filters of [streams](streams.md#filters), of which a source says which are in force.
- Messages between the versions, field by field as RabbitMQ has it. A client of 1.0 gets the bare message of another byte for byte.
- [WebSocket](configuration.md#amqp-over-websocket) as another way in.

The differences:

- A message may have `max_message_size` bytes, 128 MiB unless that is set, and a link says so. RabbitMQ has 16 MiB.
- An `attach` without a target is refused on its link. RabbitMQ ends the session with an internal error.
- AMQP over WebSocket takes clients of 0-9-1, too, and those that name no subprotocol. RabbitMQ has it for 1.0, in its commercial edition.
- A filter of a stream in SQL that makes no sense is refused on its link, with the place of the fault. RabbitMQ drops it, and the client gets all messages.
- Consumers may add 16 KiB of annotations to a message, and 16 MiB to all of a queue; what would be more is left out. So is all of it while a node of an earlier release may be in the cluster.
- The `delivery-count` of a dead letter begins with the number of its rejections. RabbitMQ adds the failures after which it was requeued.
- Queues that are not quorum queues forget how often a message failed at a restart, and when another node leads them.
- Not there, and answered with `amqp:not-implemented`: transactions, resumed links, topics of JMS.
- In a cluster the node of a client may hold messages of queues that another node leads beyond a link's credit, 512 KiB at most. Their queue has them as unacknowledged.
";

const LOGINS: &str = "
## Logins with other servers

[logins.md](logins.md) has the keys. The differences:

- Answers of a server over HTTP, or of a directory, count for a minute on a connection, and longer while it does not answer. With RabbitMQ they count as long as a channel uses the name.
- Several backends for permissions, of which all have to agree (`{ldap, [internal, http]}` in `advanced.config`), keep the node from starting.
- Tokens with ES512 or ES256K, and encrypted ones, are refused. A scope may have `{vhost}` for a virtual host with a slash, too.
- What a name has of the signs of LDAP (`,` `=` `*`) does not count as such in patterns and searches.
";

/// Where the page is.
pub fn path() -> std::path::PathBuf {
    super::directory().join("../../docs/compatibility.md")
}

/// The whole page.
pub fn page(chapters: &[Chapter]) -> String {
    let scripts = || chapters.iter().flat_map(|chapter| &chapter.scripts);
    let same = scripts().filter(|script| differences(script).next().is_none()).count();
    let mut page = INTRODUCTION.to_owned();
    let versions: std::collections::BTreeSet<_> =
        chapters.iter().map(|chapter| chapter.recorded_from.as_str()).filter(|version| !version.is_empty()).collect();
    let versions: Vec<_> = versions.into_iter().collect();
    line(
        &mut page,
        &format!(
            "\n{} conversations, recorded from {}. In {same} of them all answers are the same, to the last letter of an error text.",
            scripts().count(),
            versions.join(" and "),
        ),
    );
    section(&mut page, chapters, "Deliberate differences", "Here WarrenMQ answers otherwise on purpose.", |reason| {
        matches!(reason, Reason::Ours(_))
    });
    section(
        &mut page,
        chapters,
        "Where RabbitMQ itself has changed",
        "Here WarrenMQ does what RabbitMQ 4.3 does; the recorded version is older.",
        |reason| matches!(reason, Reason::Newer(_)),
    );
    section(&mut page, chapters, "Not there yet", "RabbitMQ has this, and WarrenMQ will.", |reason| {
        matches!(reason, Reason::Missing(_))
    });
    page.push_str(CLUSTERS);
    page.push_str(TLS);
    page.push_str(AMQP_1_0);
    page.push_str(LOGINS);
    line(&mut page, "\n## What is the same");
    for chapter in chapters {
        line(&mut page, &format!("\n### {}\n", chapter.title));
        for script in chapter.scripts.iter().filter(|script| differences(script).next().is_none()) {
            line(&mut page, &format!("- {}", script.title));
        }
    }
    page
}

fn line(page: &mut String, line: &str) {
    writeln!(page, "{line}").expect("a string takes all");
}

/// Why a script, or steps of it, go otherwise.
fn differences(script: &Script) -> impl Iterator<Item = (&Reason, Option<&Step>)> {
    let whole = script.differs.iter().map(|reason| (reason, None));
    let steps = script.steps.iter().filter_map(|step| Some((&step.differs.as_ref()?.0, Some(step))));
    whole.chain(steps)
}

/// The differences of a kind: each reason once, with the scripts that have it and the first step as an example.
fn section(page: &mut String, chapters: &[Chapter], title: &str, about: &str, is_meant: fn(&Reason) -> bool) {
    line(page, &format!("\n## {title}\n\n{about}\n"));
    let mut reasons: Vec<(&Reason, Vec<&str>, Option<&Step>)> = vec![];
    for script in chapters.iter().flat_map(|chapter| &chapter.scripts) {
        for (reason, step) in differences(script).filter(|(reason, _)| is_meant(reason)) {
            match reasons.iter_mut().find(|(known, ..)| *known == reason) {
                Some((_, titles, _)) if titles.last() == Some(&script.title.as_str()) => {}
                Some((_, titles, _)) => titles.push(&script.title),
                None => reasons.push((reason, vec![&script.title], step)),
            }
        }
    }
    for (reason, titles, step) in &reasons {
        line(page, &format!("- **{}**. Seen in: {}.", reason.why(), titles.join("; ")));
        step.iter().for_each(|step| example(page, step));
    }
    if reasons.is_empty() {
        line(page, "Nothing.");
    }
}

/// What was done, what we answer, what was recorded.
fn example(page: &mut String, step: &Step) {
    let texts = |answers: &[Answer]| match answers {
        [] => "no answer".to_owned(),
        answers => answers.iter().map(|answer| format!("`{}`", answer.text)).collect::<Vec<_>>().join(", "),
    };
    if let Action::Say(_, text) | Action::Ask(_, text) = &step.action {
        line(page, &format!("  - to `{text}`"));
    }
    let recorded = step.differs.as_ref().map_or(&[][..], |(_, recorded)| recorded);
    line(page, &format!("  - WarrenMQ: {}\n  - recorded: {}", texts(&step.answers), texts(recorded)));
}
