//! Has the conversations of `tests/conformance/` with any broker.
//!
//! ```text
//! conformance [WORD...]          plays the scripts whose file or title has one of the words, or all
//! conformance record [WORD...]   plays them with a RabbitMQ and writes down what it answers; for another version than the
//!                                last time, take the line `recorded from` out of the file
//! conformance accept REASON WORD...   plays them with WarrenMQ, and writes down where it differs, with the reason
//! conformance page               plays all with WarrenMQ, and writes docs/compatibility.md if that goes well
//! ```
//!
//! The broker is at `AMQP_HOST` and `AMQP_PORT` (127.0.0.1 and 5672). `AMQP_CTL` is the command that administers it, such as
//! `rabbitmqctl -n rabbit@localhost`.

#![forbid(unsafe_code)]

use std::net::ToSocketAddrs;
use std::process::{Command, ExitCode};
use warrenmq_tests::Wire;
use warrenmq_tests::conformance::player::can_be_recorded;
use warrenmq_tests::conformance::script::Reason;
use warrenmq_tests::conformance::{Broker, Script, all_at_once, chapters, page, play, record};
use warrenmq_tests::wire::PROTOCOL_HEADER;

fn main() -> ExitCode {
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    let mode = words.first().filter(|word| ["record", "accept", "page"].contains(&word.as_str())).cloned();
    words.drain(..usize::from(mode.is_some()));
    let reason = (mode.as_deref() == Some("accept")).then(|| {
        let reason = Reason::parse(&words.remove(0));
        reason.expect("a reason begins with '4.3: ', 'ours: ' or 'missing: '")
    });

    let host = std::env::var("AMQP_HOST").unwrap_or_else(|_| "127.0.0.1".to_owned());
    let port = std::env::var("AMQP_PORT").unwrap_or_else(|_| "5672".to_owned());
    let addr = format!("{host}:{port}").to_socket_addrs().expect("an address").next().expect("an address");
    let version = version(addr);
    let mut chapters = chapters();
    let mut failed = 0;
    for chapter in &mut chapters {
        let is_recorded_version = chapter.recorded_from == version;
        let broker = Broker { addr, control: &control, is_recorded_version };
        let file = chapter.path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let wanted = |script: &Script| words.is_empty() || words.iter().any(|w| file == *w || script.title.contains(w));
        let mut scripts: Vec<&mut Script> = chapter.scripts.iter_mut().filter(|script| wanted(script)).collect();
        if mode.as_deref().is_some_and(|mode| mode != "page") {
            scripts.retain(|script| reason.is_some() || can_be_recorded(script));
            let recorded_from = &chapter.recorded_from;
            if mode.as_deref() == Some("record")
                && !scripts.is_empty()
                && !recorded_from.is_empty()
                && !is_recorded_version
            {
                println!("{file}: this chapter is from {recorded_from}: a file has answers of one version");
                failed += 1;
                continue;
            }
            let scripts: Vec<_> = scripts.into_iter().map(std::sync::Mutex::new).collect();
            let recorded = all_at_once(&scripts, |script| {
                let mut script = script.lock().expect("nobody panicked with it");
                record(&mut script, &broker, reason.as_ref()).map_err(|error| format!("{}: {error}", script.title))
            });
            let count = recorded.len();
            recorded.iter().filter_map(|result| result.as_ref().err()).for_each(|error| println!("{file}: {error}"));
            failed += recorded.iter().filter(|result| result.is_err()).count();
            if count > 0 && reason.is_none() {
                chapter.recorded_from.clone_from(&version);
            }
            if count > 0 {
                std::fs::write(&chapter.path, chapter.text()).expect("the file can be written");
            }
        } else {
            scripts.retain(|script| match script.differs {
                None => true,
                Some(Reason::Missing(_)) => is_recorded_version,
                Some(_) => !is_recorded_version,
            });
            for (script, result) in scripts.iter().zip(all_at_once(&scripts, |script| play(script, &broker))) {
                if let Err(error) = result {
                    println!("{file}: {}: {error}", script.title);
                    failed += 1;
                }
            }
        }
    }
    if mode.as_deref() == Some("page") && failed == 0 {
        std::fs::write(page::path(), page::page(&chapters)).expect("the page can be written");
    }
    println!("{version}: {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Product, version and platform, as the broker says them.
fn version(addr: std::net::SocketAddr) -> String {
    let mut wire = Wire::connect(addr);
    wire.send_bytes(PROTOCOL_HEADER);
    let start: amq_protocol::protocol::connection::Start = wire.expect_on(0);
    let text = |name: &str| match start.server_properties.inner().get(name) {
        Some(amq_protocol::types::AMQPValue::LongString(text)) => text.to_string(),
        _ => String::new(),
    };
    format!("{} {} on {}", text("product"), text("version"), text("platform"))
}

fn control(words: &[String]) -> Result<(), String> {
    let command = std::env::var("AMQP_CTL").map_err(|_| "AMQP_CTL names no command to administer the broker")?;
    let mut parts = command.split_whitespace();
    let output = Command::new(parts.next().unwrap_or_default()).args(parts).args(words).output();
    let output = output.map_err(|error| format!("{command}: {error}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
