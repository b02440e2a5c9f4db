//! [Repacks](crate::map::repack) the nodes, keys and values of a map.

use std::sync::Arc;

use super::{Node, OrderedMap, child_index, find};
use crate::map::key::{Key, SearchKey};
use crate::map::repack::{RepackPause, Step};
use crate::map::stored_value::StoredValue;

impl<V> OrderedMap<V> {
    /// Returns the value of a key, unless a clone shares it. Its revision and size must not change.
    pub(crate) fn get_unshared(&mut self, key: &[u8]) -> Option<&mut V> {
        let key = SearchKey::new(key);
        let mut node = &mut self.root;
        loop {
            match Arc::get_mut(node)? {
                Node::Inner(children) => {
                    let at = child_index(children, &key);
                    node = &mut children[at].1.node;
                }
                Node::Leaf(pairs) => return find(pairs, &key).ok().map(|at| &mut pairs[at].1),
            }
        }
    }
}

impl OrderedMap<StoredValue> {
    /// Repacks the pairs from the key `next` on, and advances `next` to where the following step continues.
    pub(crate) fn repack(&mut self, next: &mut Vec<u8>, step: &mut Step) -> Result<(), RepackPause> {
        repack(&mut self.root, next, step)
    }
}

fn repack(node: &mut Arc<Node<StoredValue>>, next: &mut Vec<u8>, step: &mut Step) -> Result<(), RepackPause> {
    match Arc::get_mut(node).ok_or(RepackPause::Shared)? {
        Node::Leaf(pairs) => {
            let first = find(pairs, &SearchKey::new(next)).unwrap_or_else(|at| at);
            for (key, value) in &mut pairs[first..] {
                step.take(key.len() + value.value().len())?;
                if value.repack() {
                    *key = Key::from(&**key);
                }
                next.clear();
                next.extend_from_slice(key);
                next.push(0);
            }
        }
        Node::Inner(children) => {
            let first = child_index(children, &SearchKey::new(next));
            for (bound, branch) in &mut children[first..] {
                repack(&mut branch.node, next, step)?;
                *bound = Key::from(&**bound);
            }
        }
    }
    *node = Arc::new(Node::clone(node));
    Ok(())
}
