//! Keeps a copy of a cluster from connecting to its original.
//!
//! A node connects to the listed and to the stored addresses. If it has a new list that replaces all stored addresses, the whole cluster has
//! moved. The original nodes can still be running at the old addresses, for example during a restore drill.

use std::collections::BTreeSet;

use super::stored_formation::Contacts;
use crate::settings::{ClusterSettings, is_name_of};

/// All addresses of `stored` if the configured node list replaces them, and otherwise none.
pub(super) fn superseded_addresses(own: &ClusterSettings, stored: &Contacts) -> BTreeSet<Box<str>> {
    let others = || stored.iter().filter(|(name, address)| **name != *own.name && !address.is_empty());
    let is_listed = |(name, address): &(Box<str>, Box<str>)| {
        own.peers.iter().any(|(listed, at)| is_name_of(listed, name) || **at == **address)
    };
    // The number of stored members is no criterion: it can be outdated, and it includes standbys. A list of one names only this node.
    let is_replaced = own.peers.len() > 1 && !others().any(is_listed);
    others().filter(|_| is_replaced).map(|(_, address)| address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_without_a_stored_member_supersedes_the_stored_addresses() {
        let stored: Contacts = ["b", "c", "d"].map(|name| (name.into(), format!("{name}:1").into())).into();
        let count = |list: &[(&str, &str)]| {
            let peers = list.iter().map(|&(name, address)| (name.to_owned(), address.to_owned())).collect();
            superseded_addresses(&ClusterSettings { peers, ..ClusterSettings::alone("x") }, &stored).len()
        };
        assert_eq!(count(&[("x", "x:1"), ("y", "y:1"), ("z", "z:1")]), 3);
        assert_eq!(count(&[("x", "x:1"), ("y", "y:1"), ("c", "z:1")]), 0);
        assert_eq!(count(&[("x", "x:1"), ("y", "y:1"), ("z", "c:1")]), 0);
        assert_eq!(count(&[("x", "x:1"), ("y", "y:1")]), 3);
        assert_eq!(count(&[("x", "x:1")]), 0);
        assert_eq!(count(&[]), 0);
    }
}
