//! Searches sorted topic names with a filter, and sorted filters with a topic name, without examining all of them.

use std::ops::{Bound, Range};

use crate::topic::matches;

/// The result of [`skip_mismatches`].
enum Skip {
    /// The next name can match.
    Nothing,
    /// No name before this text matches. The text is greater than the given name.
    To(String),
    /// No later name matches.
    All,
}

/// Tells a search through sorted topic names where to continue after a name that does not match the filter.
fn skip_mismatches(filter: &str, name: &str) -> Skip {
    // Skips the names that continue `parent`, which ends with a slash. The character after the slash is `0`.
    let skip_children = |parent: &str| parent.strip_suffix('/').map_or(Skip::All, |stem| Skip::To(format!("{stem}0")));
    let mut start = 0;
    for wanted in filter.split('/') {
        let Some((parent, rest)) = name.split_at_checked(start).filter(|_| wanted != "#") else { return Skip::Nothing };
        let level = rest.split('/').next().unwrap_or_default();
        if wanted != "+" && wanted != level {
            let children = format!("{wanted}/");
            let next = [wanted, &children].into_iter().find(|next| rest < *next);
            return next.map_or_else(|| skip_children(parent), |next| Skip::To(format!("{parent}{next}")));
        }
        start += level.len() + 1;
    }
    name.get(..start).map_or(Skip::Nothing, skip_children)
}

/// Returns the first entry from `start` on that matches the filter and is accepted. `entries_from` iterates over entries that are
/// sorted by topic name.
pub fn find_matching<'a, T, I: Iterator<Item = (&'a str, T)>>(
    filter: &str,
    mut start: Bound<String>,
    entries_from: impl Fn(Bound<&str>) -> I,
    is_accepted: impl Fn(&T) -> bool,
) -> Option<(&'a str, T)> {
    /// A new search in the sorted entries costs about as much as examining this many.
    const SCANNED_BEFORE_SKIP: usize = 8;
    loop {
        let mut entries = entries_from(start.as_ref().map(String::as_str)).enumerate();
        start = loop {
            let (scanned, (name, entry)) = entries.next()?;
            if matches(filter, name) {
                if is_accepted(&entry) {
                    return Some((name, entry));
                }
            } else if scanned >= SCANNED_BEFORE_SKIP {
                match skip_mismatches(filter, name) {
                    Skip::Nothing => {}
                    Skip::To(next) => break Bound::Included(next),
                    Skip::All => return None,
                }
            }
        };
    }
}

/// Returns the positions of the filters that match a topic name, in ascending order. `sorted` is sorted by `filter_of`.
pub fn matching_filters<T>(sorted: &[T], filter_of: impl Fn(&T) -> &str, name: &str) -> Vec<usize> {
    // All filters in `range` have the same first `offset` bytes. Returns those that continue with `text`.
    let narrow = |range: &Range<usize>, offset: usize, text: &str| {
        let filters = &sorted[range.clone()];
        let first = filters.partition_point(|it| &filter_of(it)[offset..] < text);
        let count = filters[first..].partition_point(|it| filter_of(it)[offset..].starts_with(text));
        range.start + first..range.start + first + count
    };
    let mut found = Vec::new();
    // Each entry has filters whose first levels are equal and match, the size of these levels, and the rest of the name.
    let mut pending = vec![(0..sorted.len(), 0, Some(name))];
    while let Some((range, offset, rest)) = pending.pop() {
        found.extend(narrow(&range, offset, "#").next());
        let Some(rest) = rest else { continue };
        let (level, rest) = rest.split_once('/').map_or((rest, None), |(level, rest)| (level, Some(rest)));
        for wanted in std::iter::once("+").chain((level != "+").then_some(level)) {
            let (range, offset) = (narrow(&range, offset, wanted), offset + wanted.len());
            found.extend(range.clone().next().filter(|_| rest.is_none()));
            let children = narrow(&range, offset, "/");
            if !children.is_empty() {
                pending.push((children, offset + 1, rest));
            }
        }
    }
    found.sort_unstable();
    found.dedup();
    found.retain(|&position| matches(filter_of(&sorted[position]), name));
    found
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    /// Returns all matching names, and the number of names that the search examined.
    fn search<'a>(filter: &str, names: &'a BTreeSet<String>) -> (Vec<&'a str>, usize) {
        let (mut found, examined) = (Vec::<&str>::new(), Cell::new(0));
        let names_from = |start: Bound<&str>| {
            let following = names.range::<str, _>((start, Bound::Unbounded));
            following.map(|name| (name.as_str(), examined.set(examined.get() + 1)))
        };
        loop {
            let start = found.last().map_or(Bound::Unbounded, |last| Bound::Excluded((*last).to_owned()));
            let Some((name, ())) = find_matching(filter, start, names_from, |()| true) else {
                return (found, examined.get());
            };
            found.push(name);
        }
    }

    #[test]
    fn a_search_skips_the_names_that_a_literal_level_excludes() {
        let names = (0..1000).flat_map(|n| [format!("eu/{n}/state"), format!("us/{n}/state")]).collect();
        let (found, examined) = search("+/500/state", &names);
        assert_eq!(found, ["eu/500/state", "us/500/state"]);
        assert!(examined < 50, "{examined} names were examined");
    }

    #[test]
    fn a_name_is_compared_with_few_of_many_filters() {
        let filters = Vec::from_iter((0..10_000).map(|n| format!("+/{n}/#")).collect::<BTreeSet<_>>());
        let examined = Cell::new(0);
        let found = matching_filters(
            &filters,
            |filter| {
                examined.set(examined.get() + 1);
                filter
            },
            "eu/500/state",
        );
        assert_eq!(Vec::from_iter(found.iter().map(|&position| &filters[position])), ["+/500/#"]);
        assert!(examined.get() < 500, "{} filters were examined", examined.get());
    }

    /// The levels have characters on both sides of `/` in the sort order.
    const LEVEL: &str = "|a|a-|a0|ab|\\$|é";

    fn name() -> impl Strategy<Value = String> {
        vec(LEVEL, 1..4).prop_map(|levels| levels.join("/"))
    }

    fn filter() -> impl Strategy<Value = String> {
        (vec(prop_oneof![LEVEL, Just("+".to_owned())], 0..4), any::<bool>()).prop_map(|(mut levels, is_open)| {
            levels.extend((is_open || levels.is_empty()).then(|| "#".to_owned()));
            levels.join("/")
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn both_searches_find_what_a_scan_finds(names in btree_set(name(), 0..120), filters in btree_set(filter(), 0..40)) {
            let filters = Vec::from_iter(filters);
            for filter in &filters {
                let scanned = Vec::from_iter(names.iter().map(String::as_str).filter(|name| matches(filter, name)));
                prop_assert_eq!(search(filter, &names).0, scanned, "{}", filter);
            }
            for name in &names {
                let scanned = Vec::from_iter((0..filters.len()).filter(|&position| matches(&filters[position], name)));
                prop_assert_eq!(matching_filters(&filters, |filter| filter, name), scanned, "{}", name);
            }
        }
    }
}
