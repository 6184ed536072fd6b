//! What all connections of the stream protocol of a node share.

use std::sync::Arc;

use node::Node;
use serde_json::Value;

use crate::describe::Errors;
use crate::endpoints::Endpoints;
use crate::single_active::SingleActive;

/// The stream protocol of a node.
#[derive(Debug)]
pub struct Streaming {
    pub(crate) node: Arc<Node>,
    pub(crate) single_active: SingleActive,
    pub(crate) endpoints: Endpoints,
    /// The errors that clients were told.
    pub errors: Errors,
}

impl Streaming {
    /// Without clients yet.
    pub fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            single_active: SingleActive::default(),
            endpoints: Endpoints::default(),
            errors: Errors::default(),
        }
    }

    /// Tells another node which of its single active consumers are active.
    pub fn answer_about_consumers(&self, question: &Value) -> Value {
        self.single_active.answer(&self.node, question)
    }
}
