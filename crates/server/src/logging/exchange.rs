//! Log lines for each queue that is bound to the exchange `amq.rabbitmq.log`: the node that runs publishes them.

use std::io::{self, Write};
use std::sync::{Arc, Weak};

use broker::Broker;
use parking_lot::RwLock;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::config::LogFormat;

/// The node of this process, once it runs.
static NODE: RwLock<Weak<Broker>> = RwLock::new(Weak::new());

/// Has the log lines from now on published by this node.
pub(super) fn publish_by(node: &Arc<Broker>) {
    *NODE.write() = Arc::downgrade(node);
}

/// Where such lines go.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exchange(pub(super) LogFormat);

/// A line that is being logged: it comes in one piece.
#[derive(Debug)]
pub(super) struct Line {
    /// As RabbitMQ calls it: the routing key.
    level: &'static str,
    content_type: &'static str,
}

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(broker) = NODE.read().upgrade() {
            broker.node().tell_log(self.level, self.content_type, line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Exchange {
    fn line(self, level: &'static str) -> Line {
        let content_type = match self.0 {
            LogFormat::Text => "text/plain",
            LogFormat::Json => "application/json",
        };
        Line { level, content_type }
    }
}

impl MakeWriter<'_> for Exchange {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        self.line("info")
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Line {
        self.line(match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warning",
            Level::INFO => "info",
            _ => "debug",
        })
    }
}
