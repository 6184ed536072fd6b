//! The runtime parameters of all virtual hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use topology::one_or_all;

type ByName<V> = BTreeMap<Box<str>, V>;

/// Runtime parameters by virtual host, component and name. Global parameters have the empty virtual host.
///
/// Invariants: no inner map or set is empty; `vhosts_by_component` has exactly the pairs of `values`.
#[derive(Debug, Default)]
pub struct Parameters {
    values: ByName<ByName<ByName<Value>>>,
    vhosts_by_component: ByName<BTreeSet<Box<str>>>,
}

impl Parameters {
    /// Sets a parameter. Returns whether its value changed.
    pub(crate) fn set(&mut self, vhost: &str, component: &str, name: &str, value: Value) -> bool {
        self.vhosts_by_component.entry(component.into()).or_default().insert(vhost.into());
        let of_component = self.values.entry(vhost.into()).or_default().entry(component.into()).or_default();
        of_component.insert(name.into(), value.clone()) != Some(value)
    }

    /// Removes a parameter. Returns whether it existed.
    pub(crate) fn clear(&mut self, vhost: &str, component: &str, name: &str) -> bool {
        let Some(of_vhost) = self.values.get_mut(vhost) else { return false };
        let Some(of_component) = of_vhost.get_mut(component) else { return false };
        let existed = of_component.remove(name).is_some();
        if of_component.is_empty() {
            of_vhost.remove(component);
            if of_vhost.is_empty() {
                self.values.remove(vhost);
            }
            self.unindex(vhost, component);
        }
        existed
    }

    /// Removes the parameters of a virtual host.
    pub(crate) fn forget_vhost(&mut self, vhost: &str) {
        for component in self.values.remove(vhost).unwrap_or_default().keys() {
            self.unindex(vhost, component);
        }
    }

    fn unindex(&mut self, vhost: &str, component: &str) {
        if self.vhosts_by_component.get_mut(component).is_some_and(|vhosts| vhosts.remove(vhost) && vhosts.is_empty()) {
            self.vhosts_by_component.remove(component);
        }
    }

    pub fn get(&self, vhost: &str, component: &str, name: &str) -> Option<&Value> {
        self.values.get(vhost)?.get(component)?.get(name)
    }

    /// The virtual host, component, name and value of each parameter, sorted in that order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str, &str, &Value)> {
        self.select(None, None, None)
    }

    /// The parameters with the given virtual host, component and name. `None` selects all.
    pub fn select<'a>(
        &'a self,
        vhost: Option<&'a str>,
        component: Option<&'a str>,
        name: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a str, &'a str, &'a str, &'a Value)> {
        one_or_all(&self.values, vhost).flat_map(move |(vhost, of_vhost)| {
            one_or_all(of_vhost, component).flat_map(move |(component, of_component)| {
                one_or_all(of_component, name).map(move |(name, value)| (&**vhost, &**component, &**name, value))
            })
        })
    }

    /// The virtual host, name and value of each parameter of one component, sorted in that order.
    pub fn of_component<'a>(&'a self, component: &'a str) -> impl Iterator<Item = (&'a str, &'a str, &'a Value)> {
        self.vhosts_by_component.get(component).into_iter().flatten().flat_map(move |vhost| {
            self.values[vhost][component].iter().map(move |(name, value)| (&**vhost, &**name, value))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_component_index_follows_every_change(
            changes in proptest::collection::vec((0..5_u8, "[ab]", "[ab]", "[ab]"), 1..30),
        ) {
            let mut parameters = Parameters::default();
            for (kind, vhost, component, name) in changes {
                match kind {
                    0 => parameters.forget_vhost(&vhost),
                    1 | 2 => _ = parameters.clear(&vhost, &component, &name),
                    _ => _ = parameters.set(&vhost, &component, &name, kind.into()),
                }
                for wanted in ["a", "b"] {
                    let scanned = parameters.iter().filter(|(_, component, ..)| *component == wanted);
                    prop_assert!(scanned.map(|(vhost, _, name, value)| (vhost, name, value)).eq(parameters.of_component(wanted)));
                }
            }
            ["a", "b"].into_iter().for_each(|vhost| parameters.forget_vhost(vhost));
            prop_assert!(parameters.values.is_empty() && parameters.vhosts_by_component.is_empty());
        }
    }
}
