//! The conversations of `tests/conformance/`, had with the broker and compared with what RabbitMQ answered.

use std::collections::BTreeMap;
use warrenmq_tests::Node;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::conformance::script::{Action, Reason};
use warrenmq_tests::conformance::{Broker, all_at_once, chapters, page, play};

/// Has all conversations with a node.
#[track_caller]
fn answers_as_expected(node: &Node) {
    let control = |words: &[String]| {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let output = node.ctl(&words);
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    };
    let broker = Broker { addr: node.addr(), control: &control, is_recorded_version: false };
    let chapters = chapters();
    let scripts: Vec<_> = chapters.iter().flat_map(|chapter| &chapter.scripts).collect();
    let results = all_at_once(&scripts, |script| play(script, &broker));
    let mut wrong = vec![];
    for (script, result) in scripts.iter().zip(results) {
        match (&script.differs, result) {
            (Some(Reason::Missing(what)), Ok(())) => {
                wrong.push(format!("{}: {what} is there now, so this is not missing any more", script.title));
            }
            (Some(Reason::Missing(_)), Err(_)) | (_, Ok(())) => {}
            (_, Err(error)) => wrong.push(format!("{}: {error}", script.title)),
        }
    }
    assert!(wrong.is_empty(), "{} of {} conversations:\n{}", wrong.len(), scripts.len(), wrong.join("\n"));
}

#[test]
fn answers_are_rabbitmqs_or_differ_for_a_reason() {
    answers_as_expected(&Node::start());
}

#[test]
fn each_node_of_a_cluster_answers_like_one_that_is_alone() {
    let cluster = Cluster::start();
    answers_as_expected(cluster.node(1));
}

/// Scripts run side by side, and on brokers that others use.
#[test]
fn each_script_has_names_of_its_own() {
    let mut owners: BTreeMap<String, String> = BTreeMap::new();
    for script in chapters().iter().flat_map(|chapter| &chapter.scripts) {
        for step in &script.steps {
            let Action::Say(_, text) = &step.action else { continue };
            let Some((method, rest)) = text.split_once(' ').filter(|(method, _)| method.ends_with(".declare")) else {
                continue;
            };
            let Some(name) = rest.split(' ').find(|word| word.starts_with("queue=") || word.starts_with("exchange="))
            else {
                continue;
            };
            if rest.contains(" passive") || name.contains("=amq.") || name.contains("=$") {
                continue;
            }
            let owner = owners.entry(format!("{method} {name}")).or_insert_with(|| script.title.clone());
            assert_eq!(*owner, script.title, "both declare {name}");
        }
    }
}

#[test]
fn the_page_about_compatibility_is_up_to_date() {
    let written = std::fs::read_to_string(page::path()).expect("docs/compatibility.md");
    let current = page::page(&chapters());
    let stale = current.lines().zip(written.lines()).find(|(current, written)| current != written);
    assert!(
        current == written,
        "`cargo run -p warrenmq-tests --example conformance -- page` writes it anew; first: {stale:?}"
    );
}
