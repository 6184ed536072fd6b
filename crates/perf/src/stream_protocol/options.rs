//! The command line of `warrenmq perf stream`.

use clap::Args;
use stream_protocol::request::OffsetSpec;

use crate::options::{AmountArgs, CommonArgs};

/// Where consumers begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Begin {
    /// All at the same place.
    At(OffsetSpec),
    /// Each at another one.
    Spread,
}

/// Publish to a stream, and read it.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("uris", |arg| arg
    .default_value("rabbitmq-stream://127.0.0.1:5552")
    .help("Broker URI: rabbitmq-stream://USER:PASSWORD@HOST:PORT/VHOST or HOST:PORT. rabbitmq-stream+tls:// uses TLS \
         without certificate verification. Comma-separated URIs are used round-robin")))]
#[command(mut_arg("heartbeat", |arg| arg.hide(true)))]
pub(crate) struct StreamArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// Publishing connections
    #[arg(long, short = 'x', value_name = "N", default_value_t = 1)]
    pub(crate) producers: u16,
    /// Consuming connections, each of which receives all messages
    #[arg(long, short = 'y', value_name = "N", default_value_t = 1)]
    pub(crate) consumers: u16,
    /// Name of the stream, which is created if it does not exist [default: perf-RUN, deleted afterwards]
    #[arg(long, short = 'u', value_name = "NAME")]
    pub(crate) stream: Option<String>,
    /// Arguments of the stream, such as max-length-bytes=1000000000
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = argument)]
    pub(crate) stream_args: Vec<(String, String)>,
    /// Use an existing stream; do not create it
    #[arg(long, short = 'p')]
    pub(crate) predeclared: bool,
    /// Delete the stream after the run, even a named one
    #[arg(long)]
    pub(crate) delete: bool,
    /// Messages per publish frame
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) batch_size: u32,
    /// Maximum unconfirmed messages per publisher
    #[arg(long, short = 'c', value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) confirm: u32,
    /// Where consumers start: first, last, next, an offset, or spread, which distributes them evenly over the stream
    /// and leaves each --cmessages to read
    #[arg(long, value_name = "OFFSET", default_value = "next", value_parser = begin)]
    pub(crate) offset: Begin,
    /// Chunks that a consumer can receive before it grants more credit
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) credit: u16,
    #[command(flatten)]
    pub(crate) amount: AmountArgs,
}

fn begin(text: &str) -> Result<Begin, String> {
    Ok(match text {
        "first" => Begin::At(OffsetSpec::First),
        "last" => Begin::At(OffsetSpec::Last),
        "next" => Begin::At(OffsetSpec::Next),
        "spread" => Begin::Spread,
        number => {
            let offset = number.parse().map_err(|_| "expected first, last, next, spread or an offset".to_owned())?;
            Begin::At(OffsetSpec::Offset(offset))
        }
    })
}

fn argument(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
