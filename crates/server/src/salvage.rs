//! `warrenmq salvage`: the messages in files that a node set aside because of damage.

use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Context as _;
use broker::FoundMessage;
use clap::Args;
use serde_json::{Map, Value, json};

/// What to read, and how to show it.
#[derive(Debug, Args)]
pub(crate) struct SalvageArgs {
    /// Print each message as a line of JSON, with properties and body in the format of RabbitMQ's HTTP API
    #[arg(long)]
    json: bool,
    /// Show only the messages of the queue with this ID
    #[arg(long, value_name = "NUMBER")]
    queue: Option<u64>,
    /// Also show the stream messages of write-ahead log files, except for compressed batches
    #[arg(long)]
    streams: bool,
    /// Write-ahead log files (*.log, *.log.lost) or segment files (*.segment, *.damaged)
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

/// Writes the messages of all files to standard output. Some may have been settled: a single file does not say.
///
/// # Errors
/// A file cannot be read, or is none of ours.
pub(crate) fn run(args: &SalvageArgs) -> anyhow::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    if !args.json {
        writeln!(out, "file\toffset\tqueue\tnumber\texchange\trouting_key\tbytes\tstate")?;
    }
    let unpack = if args.streams { broker::unpack_record } else { |_: &_| Vec::new() };
    for file in &args.files {
        let mut written = Ok(());
        let name = file.display().to_string();
        let mut each = |message: FoundMessage| {
            if written.is_ok() && args.queue.is_none_or(|queue| message.queues.contains(&queue)) {
                written = if args.json { line(&mut out, &name, &message) } else { row(&mut out, &name, &message) };
            }
        };
        broker::read_aside(file, unpack, &mut each).with_context(|| format!("cannot read {name}"))?;
        match written {
            // The reader has seen enough.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            written => written?,
        }
    }
    Ok(out.flush()?)
}

fn row(out: &mut impl Write, file: &str, message: &FoundMessage) -> io::Result<()> {
    let queues: Vec<String> = message.queues.iter().map(u64::to_string).collect();
    let sequence = message.sequence.map_or("-".to_owned(), |sequence| sequence.to_string());
    let state = if message.is_damaged { "damaged" } else { "good" };
    // Names are a peer's: they must not break the table, or a terminal.
    let plain = |name: &str| name.escape_debug().to_string();
    let (exchange, routing_key) = (plain(&message.exchange), plain(&message.routing_key));
    let (offset, queues, bytes) = (message.offset, queues.join(","), message.body().len());
    writeln!(out, "{file}\t{offset}\t{queues}\t{sequence}\t{exchange}\t{routing_key}\t{bytes}\t{state}")
}

fn line(out: &mut impl Write, file: &str, message: &FoundMessage) -> io::Result<()> {
    let object: Map<String, Value> = [
        ("file", file.into()),
        ("offset", message.offset.into()),
        ("damaged", message.is_damaged.into()),
        ("queues", json!(message.queues)),
        ("number", json!(message.sequence)),
        ("published_at_ms", message.published_at_ms.into()),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), value))
    .chain(message.to_json())
    .collect();
    serde_json::to_writer(&mut *out, &object)?;
    out.write_all(b"\n")
}
