//! Topic matching (section 3.1.3.3 of the specification): patterns of words separated by dots, where `*` stands for one
//! word and `#` for any number of words, none among them.
//!
//! Patterns without either are found by the whole key. The others share a trie. A routing key is matched by walking it with a set of nodes at
//! once, one step per word. A node is in the set at most once: a word node or `*` node can only be entered from its parent, and a `#` node,
//! once entered, stays for the rest of the key (it takes any further word), so those are kept in a list of their own. One from which everything
//! leads to a `#` that is in the list already has nothing more to say and leaves it, so that a pattern with many `#` costs no more
//! than one with few. Nodes that match nothing are never looked at.
//!
//! Words: the empty key and the empty pattern have none; otherwise there is one more than there are dots, and words may
//! be empty (`a.` has two).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::route::Found;
use super::shrink::shrink_if_sparse;
use super::targets::{Target, Targets};
use super::unique_list::UniqueList;

/// Any one word.
const ONE_WORD: &str = "*";
/// Any number of words.
const MANY_WORDS: &str = "#";

/// The place of the node for the pattern without words.
const ROOT: u32 = 0;
/// To find the only word in a map that was large once takes long, so it is not looked for.
const SMALL_MAP: usize = 64;

/// The nodes that a routing key has led to so far. Kept by the caller, so that matching does not allocate.
#[derive(Debug, Default)]
pub(super) struct TopicScratch {
    current: Vec<u32>,
    next: Vec<u32>,
    /// The `#` nodes entered so far.
    hashes: UniqueList<u32>,
    /// Those of them that may still lead to something new.
    open: Vec<u32>,
}

/// The patterns of a topic exchange's bindings.
///
/// Invariants: every node but the root has targets or children; a free place has neither; no pattern in the trie is without `*` and `#`.
#[derive(Debug)]
pub(super) struct TopicTrie {
    /// By patterns that are plain text.
    exact: HashMap<Arc<str>, Targets>,
    nodes: Vec<Node>,
    /// Unused places in `nodes`. The lowest is used first, and the last place is never unused, so that `nodes` can shrink.
    free: BTreeSet<u32>,
}

/// The end of a pattern, or of the beginning of one. Children are places in the trie.
#[derive(Debug, Default)]
struct Node {
    words: HashMap<Box<str>, u32>,
    one_word: Option<u32>,
    many_words: Option<u32>,
    /// The `#` node through which every pattern goes that goes through this one.
    bottleneck: Option<u32>,
    targets: Targets,
}

impl Node {
    fn child(&self, word: &str) -> Option<u32> {
        match word {
            ONE_WORD => self.one_word,
            MANY_WORDS => self.many_words,
            word => self.words.get(word).copied(),
        }
    }

    fn set_child(&mut self, word: &str, child: u32) {
        match word {
            ONE_WORD => self.one_word = Some(child),
            MANY_WORDS => self.many_words = Some(child),
            word => {
                self.words.insert(word.into(), child);
            }
        }
    }

    fn remove_child(&mut self, word: &str) {
        match word {
            ONE_WORD => self.one_word = None,
            MANY_WORDS => self.many_words = None,
            word => {
                self.words.remove(word);
                shrink_if_sparse(&mut self.words);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.words.is_empty() && self.one_word.is_none() && self.many_words.is_none() && self.targets.is_empty()
    }
}

impl Default for TopicTrie {
    fn default() -> Self {
        Self { exact: HashMap::new(), nodes: vec![Node::default()], free: BTreeSet::new() }
    }
}

/// The words of a routing key or pattern.
fn words(key: &str) -> impl Iterator<Item = &str> {
    // `split` sees one empty word in the empty key.
    key.split('.').filter(move |_| !key.is_empty())
}

/// The words of a pattern. A `#` behind another one means nothing more.
fn pattern_words(pattern: &str) -> impl Iterator<Item = &str> {
    let mut last = "";
    words(pattern).filter(move |word| (std::mem::replace(&mut last, word), *word) != (MANY_WORDS, MANY_WORDS))
}

fn is_plain(pattern: &str) -> bool {
    words(pattern).all(|word| word != ONE_WORD && word != MANY_WORDS)
}

impl TopicTrie {
    pub(super) fn add(&mut self, pattern: &Arc<str>, target: &Target) {
        if is_plain(pattern) {
            return self.exact.entry(Arc::clone(pattern)).or_default().add(target);
        }
        let mut path = vec![ROOT];
        let mut at = ROOT;
        for word in pattern_words(pattern) {
            at = match self.nodes[at as usize].child(word) {
                Some(child) => child,
                None => {
                    let child = self.free.pop_first().unwrap_or_else(|| {
                        self.nodes.push(Node::default());
                        u32::try_from(self.nodes.len() - 1).expect("fewer than 2^32 words in all patterns")
                    });
                    self.nodes[at as usize].set_child(word, child);
                    child
                }
            };
            path.push(at);
        }
        self.nodes[at as usize].targets.add(target);
        self.find_bottlenecks(path);
    }

    pub(super) fn remove(&mut self, pattern: &str, target: &Target) {
        if is_plain(pattern) {
            let targets = self.exact.get_mut(pattern).expect("the pattern of a binding is in the table");
            targets.remove(target);
            if targets.is_empty() {
                self.exact.remove(pattern);
                shrink_if_sparse(&mut self.exact);
            }
            return;
        }
        let mut path = vec![(ROOT, "")];
        let mut at = ROOT;
        for word in pattern_words(pattern) {
            at = self.nodes[at as usize].child(word).expect("the pattern of a binding is in the trie");
            path.push((at, word));
        }
        self.nodes[at as usize].targets.remove(target);
        while let [.., (parent, _), (node, word)] = path[..]
            && self.nodes[node as usize].is_empty()
        {
            // A map that once had many children gives its memory back.
            self.nodes[node as usize] = Node::default();
            self.free.insert(node);
            self.nodes[parent as usize].remove_child(word);
            path.pop();
        }
        self.find_bottlenecks(path.into_iter().map(|(node, _)| node).collect());
        while self.free.last().is_some_and(|&last| last as usize + 1 == self.nodes.len()) {
            self.free.pop_last();
            self.nodes.pop();
        }
        if self.nodes.capacity() > 8 * self.nodes.len() {
            self.nodes.shrink_to(2 * self.nodes.len());
        }
    }

    /// Something below the last node of the path has changed.
    fn find_bottlenecks(&mut self, mut path: Vec<u32>) {
        while let Some(at) = path.pop() {
            self.nodes[at as usize].bottleneck = self.bottleneck_of(&self.nodes[at as usize]);
        }
    }

    fn bottleneck_of(&self, node: &Node) -> Option<u32> {
        let Node { words, one_word, many_words, targets, .. } = node;
        if !targets.is_empty() || words.capacity() > SMALL_MAP {
            return None;
        }
        let mut children = words.values().chain(one_word).chain(many_words);
        match (children.next(), children.next()) {
            (Some(only), None) if many_words.is_some() => Some(*only),
            (Some(only), None) => self.nodes[*only as usize].bottleneck,
            _ => None,
        }
    }

    /// Adds the targets of all patterns that match the key; true when there is at least one.
    pub(super) fn collect(&self, key: &str, scratch: &mut TopicScratch, found: &mut Found) -> bool {
        let mut any = self.exact.get(key).is_some_and(|targets| targets.collect(found));
        if self.nodes[ROOT as usize].is_empty() {
            return any;
        }
        let TopicScratch { current, next, hashes, open } = scratch;
        current.clear();
        hashes.clear();
        open.clear();
        self.enter(ROOT, current, hashes, open);
        for word in words(key) {
            next.clear();
            open.retain(|&hash| !self.is_exhausted(hash, hashes));
            // A `#` node that is entered by this word starts with the next one.
            for n in 0..open.len() {
                self.step(open[n], word, next, hashes, open);
            }
            for &node in &*current {
                self.step(node, word, next, hashes, open);
            }
            std::mem::swap(current, next);
            if current.is_empty() && open.is_empty() {
                return any;
            }
        }
        for &node in current.iter().chain(&*open) {
            any |= self.nodes[node as usize].targets.collect(found);
        }
        any
    }

    /// Whether all that the node can lead to is a `#` that was entered before.
    fn is_exhausted(&self, node: u32, hashes: &UniqueList<u32>) -> bool {
        self.nodes[node as usize].bottleneck.is_some_and(|hash| hashes.contains(&hash))
    }

    /// Follows a word from a node.
    fn step(&self, node: u32, word: &str, entered: &mut Vec<u32>, hashes: &mut UniqueList<u32>, open: &mut Vec<u32>) {
        let node = &self.nodes[node as usize];
        if let Some(child) = node.one_word {
            self.enter(child, entered, hashes, open);
        }
        if !node.words.is_empty()
            && let Some(&child) = node.words.get(word)
        {
            self.enter(child, entered, hashes, open);
        }
    }

    /// Notes a node that takes a word, and the `#` below it, which may stand for no word at all.
    fn enter(&self, node: u32, entered: &mut Vec<u32>, hashes: &mut UniqueList<u32>, open: &mut Vec<u32>) {
        if self.is_exhausted(node, hashes) {
            return;
        }
        entered.push(node);
        if let Some(hash) = self.nodes[node as usize].many_words
            && hashes.insert(&hash)
        {
            open.push(hash);
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.nodes[ROOT as usize].is_empty() && self.nodes.len() == 1
    }
}
