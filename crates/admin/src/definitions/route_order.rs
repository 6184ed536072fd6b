//! Orders the queues, exchanges and bindings of an import, so that no message finds an incomplete route.
//!
//! Queues and exchanges form a graph. Its edges are bindings, alternate exchanges and dead letter targets. An exchange and its bindings
//! are one group of changes, and so is everything in a cycle. A group follows all groups that it leads to, and shares one log entry.
//! Every prefix of the log therefore has only complete routes, also if the node fails during the import.

use std::collections::BTreeMap;

use amqp::FieldTable;
use metadata::{Change, ClusterOp, Op};
use topology::{QueueKind, QueueSettings};

use crate::Admin;

/// A queue or an exchange.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Resource {
    name: Box<str>,
    is_queue: bool,
    vhost: Box<str>,
}

impl Resource {
    pub(super) fn new(vhost: &str, name: &str, is_queue: bool) -> Self {
        Self { name: name.into(), is_queue, vhost: vhost.into() }
    }
}

/// The place of a change in the order of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The changes of a group share one log entry.
    pub(super) group: usize,
    /// The pause or the update of a queue comes last in its group, because only consecutive declarations become visible together.
    sets_state: bool,
}

/// The queue or exchange that a change declares.
pub(super) fn declared_resource(change: &Change) -> Option<Resource> {
    let (name, is_queue) = match &change.op {
        Op::DeclareQueue(declare) => (&*declare.name, true),
        Op::DeclareExchange { name, .. } | Op::DeclareDelays { exchange: name, .. } => (&**name, false),
        Op::Cluster(op) => match &**op {
            ClusterOp::DeclareQueue { declare, .. } => (&*declare.name, true),
            ClusterOp::DeclareExchange { name, .. } => (&**name, false),
            _ => return None,
        },
        _ => return None,
    };
    Some(Resource::new(&change.vhost, name, is_queue))
}

/// The vertices are numbered in the order of their first use.
#[derive(Default)]
struct Graph {
    numbers: BTreeMap<Resource, usize>,
    resources: Vec<Resource>,
    edges: Vec<Vec<usize>>,
}

impl Graph {
    fn vertex(&mut self, resource: Resource) -> usize {
        *self.numbers.entry(resource).or_insert_with_key(|resource| {
            self.resources.push(resource.clone());
            self.edges.push(Vec::new());
            self.edges.len() - 1
        })
    }

    fn add_edge(&mut self, from: usize, to: Resource) {
        let to = self.vertex(to);
        self.edges[from].push(to);
    }
}

impl Admin {
    /// The position of each change. The changes must be applied in ascending order, and those with one position in the given order.
    pub(super) fn route_positions(&self, changes: &[&Change]) -> Vec<Position> {
        let mut graph = Graph::default();
        let mut arguments: BTreeMap<usize, &FieldTable> = BTreeMap::new();
        // The vertex of each change, and whether the change sets the state of a queue.
        let mut owners: Vec<(usize, bool)> = Vec::with_capacity(changes.len());
        for &change in changes {
            let owner = if let Op::BindQueue(binding) | Op::BindExchange(binding) = &change.op {
                let source = graph.vertex(Resource::new(&change.vhost, &binding.source, false));
                let to_queue = matches!(change.op, Op::BindQueue(_));
                graph.add_edge(source, Resource::new(&change.vhost, &binding.destination, to_queue));
                (source, false)
            } else if let Some(resource) = declared_resource(change) {
                let vertex = graph.vertex(resource);
                if let Some(table) = change.op.arguments() {
                    arguments.entry(vertex).or_insert(table);
                }
                (vertex, false)
            } else {
                // The pause or the update of the queue that precedes it.
                (owners.last().expect("a declaration precedes the state of its queue").0, true)
            };
            owners.push(owner);
        }
        let mut vertex = 0;
        while vertex < graph.resources.len() {
            if let Some(target) = self.fallback_target(&graph.resources[vertex], arguments.get(&vertex).copied()) {
                graph.add_edge(vertex, target);
            }
            vertex += 1;
        }
        let components = components(&graph.edges);
        owners.into_iter().map(|(vertex, sets_state)| Position { group: components[vertex], sets_state }).collect()
    }

    /// The alternate exchange of an exchange, or the dead letter target of a queue. `arguments` is `None` for an existing one.
    fn fallback_target(&self, resource: &Resource, arguments: Option<&FieldTable>) -> Option<Resource> {
        let vhost = self.node.vhost(&resource.vhost)?;
        let (topology, name) = (vhost.read(), &*resource.name);
        if !resource.is_queue {
            let alternate = match arguments {
                Some(arguments) => topology.alternate_for(name, arguments),
                None => topology.find_exchange(name)?.alternate.clone(),
            };
            return Some(Resource::new(&resource.vhost, &alternate?, false));
        }
        let target = |settings: &QueueSettings| match settings.dead_letter_exchange.as_deref()? {
            "" => Some(Resource::new(&resource.vhost, settings.dead_letter_routing_key.as_deref()?, true)),
            exchange => Some(Resource::new(&resource.vhost, exchange, false)),
        };
        match arguments {
            Some(arguments) => target(&topology.settings_for(QueueKind::of(arguments)?, name, arguments)),
            None => target(&topology.find_queue(name)?.settings),
        }
    }
}

/// Numbers the strongly connected components of a graph, with the path-based algorithm. No edge leads to a higher number.
fn components(edges: &[Vec<usize>]) -> Vec<usize> {
    let mut component: Vec<Option<usize>> = vec![None; edges.len()];
    // `open` has the visited vertices without a component. `positions` and `roots` are indexes into it.
    let mut positions: Vec<Option<usize>> = vec![None; edges.len()];
    let (mut open, mut roots, mut count) = (Vec::<usize>::new(), Vec::<usize>::new(), 0);
    for start in 0..edges.len() {
        // Each vertex of the current path, with its next edge. A document can have a path that is too long for recursion.
        let mut path: Vec<(usize, usize)> = Vec::from_iter(positions[start].is_none().then_some((start, 0)));
        while let Some((vertex, edge)) = path.pop() {
            if edge == 0 {
                positions[vertex] = Some(open.len());
                roots.push(open.len());
                open.push(vertex);
            }
            if let Some(&next) = edges[vertex].get(edge) {
                path.push((vertex, edge + 1));
                match positions[next] {
                    None => path.push((next, 0)),
                    Some(at) if component[next].is_none() => roots.truncate(roots.partition_point(|root| *root <= at)),
                    Some(_) => {}
                }
            } else if let Some(root) = roots.pop_if(|root| Some(*root) == positions[vertex]) {
                open.drain(root..).for_each(|member| component[member] = Some(count));
                count += 1;
            }
        }
    }
    component.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::components;

    #[test]
    fn a_cycle_is_one_component_and_follows_its_targets() {
        let edges = [vec![], vec![2], vec![3, 0], vec![4, 5], vec![2], vec![5], vec![]];
        assert_eq!(components(&edges), [0, 3, 2, 2, 2, 1, 4]);
    }
}
