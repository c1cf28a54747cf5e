//! A node in either mode, for tests that run in both.

use sixbells::{EventualNode, Handle, Mode, Node, StateMachine};

pub(crate) const MODES: [Mode; 2] = [Mode::Strong, Mode::Eventual];

pub(crate) enum AnyNode<S: StateMachine> {
    Strong(Node<S>),
    Eventual(EventualNode<S>),
}

/// Evaluates an expression on a node in either mode.
macro_rules! on_node {
    ($any:expr, $node:ident => $body:expr) => {
        match $any {
            AnyNode::Strong($node) => $body,
            AnyNode::Eventual($node) => $body,
        }
    };
}
pub(crate) use on_node;

impl<S: StateMachine> AnyNode<S> {
    pub(crate) fn handle(&self) -> Handle<S> {
        on_node!(self, node => node.handle())
    }

    pub(crate) async fn shutdown(&self) {
        on_node!(self, node => node.shutdown().await);
    }
}
