//! Reads the output of `warrenmq salvage --json` and `warrenmq ctl export_stream`: one JSON object per line.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::block::{Builder, Message};
use crate::frame::{Header, Kind};

/// The longest line. It holds the largest configurable message, 512 MiB, in base64.
const MAX_LINE_BYTES: u64 = 768 << 20;
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const UTF16_BOMS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// The fields that an import uses. Others are ignored.
#[derive(Deserialize)]
struct Line {
    payload: String,
    payload_encoding: String,
    payload_bytes: Option<usize>,
    exchange: Option<String>,
    routing_key: Option<String>,
    properties: Option<Map<String, Value>>,
    /// The properties in their wire format, in base64. They apply unless `properties` was edited.
    encoded_properties: Option<String>,
    /// `salvage` found a wrong checksum.
    #[serde(default)]
    damaged: bool,
    /// The numbers of the queues in which `salvage` found the message.
    queues: Option<Vec<u64>>,
    /// `export_stream` wrote a compressed batch.
    compression: Option<String>,
}

/// What a pass over the file has found.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) messages: u64,
    pub(crate) body_bytes: u64,
    /// Messages that are marked as damaged, whether or not they are included.
    pub(crate) damaged: u64,
    /// The queue numbers that all messages have in common. It is `None` if no message has any.
    pub(crate) common_queues: Option<Vec<u64>>,
}

/// A file of JSON lines.
pub(crate) struct JsonLines {
    file: File,
    path: PathBuf,
}

impl JsonLines {
    /// Whether a file with this start is meant to be JSON.
    pub(crate) fn is_text(start: &[u8]) -> bool {
        let text = start.strip_prefix(UTF8_BOM).unwrap_or(start).trim_ascii_start();
        matches!(text.first(), None | Some(b'{' | b'[')) || UTF16_BOMS.iter().any(|bom| start.starts_with(bom))
    }

    pub(crate) fn new(file: File, path: &Path) -> Self {
        Self { file, path: path.into() }
    }

    /// Converts the messages to blocks for queue 0. With a `source_queue`, it skips the lines that do not list that queue.
    pub(crate) fn read(
        &self,
        includes_damaged: bool,
        source_queue: Option<u64>,
        mut send: impl FnMut(&Header, &[u8]) -> std::io::Result<()>,
    ) -> anyhow::Result<Summary> {
        (&self.file).rewind()?;
        let (mut input, mut text) = (BufReader::new(&self.file), Vec::new());
        let (mut block, mut summary) = (Builder::new(Kind::Messages, 0), Summary::default());
        for number in 1u64.. {
            let place = || format!("cannot read {}, line {number}", self.path.display());
            text.clear();
            if (&mut input).take(MAX_LINE_BYTES).read_until(b'\n', &mut text).with_context(place)? == 0 {
                break;
            }
            let Some(line) = parse(&text).with_context(place)? else { continue };
            if source_queue.is_some_and(|queue| line.queues.as_ref().is_none_or(|queues| !queues.contains(&queue))) {
                continue;
            }
            summary.damaged += u64::from(line.damaged);
            if line.damaged && !includes_damaged {
                continue;
            }
            if let Some(queues) = &line.queues {
                summary.common_queues.get_or_insert_with(|| queues.clone()).retain(|queue| queues.contains(queue));
            }
            let [envelope, properties, body] = convert(line).with_context(place)?;
            let (envelope, properties, body) = (&envelope[..], &properties[..], &body[..]);
            let message = Message { sequence: summary.messages, enqueued_at_ms: 0, envelope, properties, body };
            if !block.has_room_for(message.content_bytes()) {
                block.flush(&mut send)?;
            }
            block.push(&message);
            summary.messages += 1;
            summary.body_bytes += body.len() as u64;
        }
        block.flush(&mut send)?;
        Ok(summary)
    }
}

/// Returns `None` for an empty line.
fn parse(text: &[u8]) -> anyhow::Result<Option<Line>> {
    ensure!((text.len() as u64) < MAX_LINE_BYTES, "the line exceeds 768 MiB");
    ensure!(!UTF16_BOMS.iter().any(|bom| text.starts_with(bom)), "the file is UTF-16; convert it to UTF-8");
    let text = text.strip_prefix(UTF8_BOM).unwrap_or(text).trim_ascii();
    if text.is_empty() {
        return Ok(None);
    }
    let expected = "expected one JSON object per line, as `salvage --json` and `export_stream` write it";
    ensure!(text.starts_with(b"{"), expected);
    serde_json::from_slice(text).context(expected)
}

/// The envelope, properties and body of a line.
fn convert(line: Line) -> anyhow::Result<[Vec<u8>; 3]> {
    ensure!(line.compression.is_none(), "compressed stream batches cannot be imported; use `warrenmq backup`");
    let mut envelope = Vec::new();
    for (field, name) in [("exchange", line.exchange), ("routing_key", line.routing_key)] {
        let name = name.with_context(|| format!("missing field `{field}`"))?;
        envelope.push(u8::try_from(name.len()).ok().with_context(|| format!("`{field}` exceeds 255 bytes"))?);
        envelope.extend_from_slice(name.as_bytes());
    }
    let is_shown = line.properties.is_some();
    let properties = without_internal_headers(line.properties.unwrap_or_default());
    if let Some(expiration) = properties.get("expiration").and_then(Value::as_str) {
        ensure!(expiration.parse::<u64>().is_ok(), "the expiration {expiration:?} is not a number of milliseconds");
    }
    let encoded = line.encoded_properties.map(|encoded| STANDARD.decode(encoded)).transpose();
    let encoded = encoded.context("`encoded_properties` is not valid base64")?;
    let is_well_formed = |encoded: &Vec<u8>| amqp::Properties::from_raw_trusted(encoded).is_well_formed();
    ensure!(encoded.as_ref().is_none_or(is_well_formed), "the properties are malformed");
    let properties = match encoded.filter(|encoded| !is_shown || as_parsed(encoded).as_ref() == Some(&properties)) {
        Some(encoded) => encoded,
        None => topology::values::wire_properties(&properties).map_err(anyhow::Error::msg)?,
    };
    let body = match line.payload_encoding.as_str() {
        "string" => line.payload.into_bytes(),
        "base64" => STANDARD.decode(&line.payload).context("`payload` is not valid base64")?,
        other => bail!("`payload_encoding` is {other:?}; expected \"string\" or \"base64\""),
    };
    if let Some(expected) = line.payload_bytes {
        ensure!(body.len() == expected, "the payload has {} bytes, but `payload_bytes` is {expected}", body.len());
    }
    Ok([envelope, properties, body])
}

/// The `properties` that an unedited line with these encoded properties has. Parsing can round a floating-point number.
fn as_parsed(encoded: &[u8]) -> Option<Map<String, Value>> {
    let text = serde_json::to_vec(&topology::values::properties(amqp::Properties::from_raw_trusted(encoded))).ok()?;
    serde_json::from_slice(&text).ok().map(without_internal_headers)
}

/// Removes the binary header with AMQP 1.0 sections, which JSON does not preserve.
fn without_internal_headers(mut properties: Map<String, Value>) -> Map<String, Value> {
    if let Some(Value::Object(headers)) = properties.get_mut("headers") {
        headers.remove(amqp::SECTIONS);
        if headers.is_empty() {
            properties.remove("headers");
        }
    }
    properties
}
