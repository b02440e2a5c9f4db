use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

impl MapValue for u64 {
    fn revised_at(&self) -> Revision {
        Revision::new(*self)
    }

    fn size_bytes(&self) -> usize {
        (*self % 10) as usize
    }
}

/// Panics if the tree breaks an invariant. Returns the number of pairs below the node, and its height.
fn check(node: &Node<u64>, lower: Option<&[u8]>, upper: Option<&[u8]>, is_root: bool) -> (usize, usize) {
    assert!(node.slots() <= MAX_SLOTS, "{} slots", node.slots());
    match node {
        Node::Leaf(pairs) => {
            assert!(is_root || pairs.len() >= MIN_SLOTS, "{} pairs", pairs.len());
            for pair in pairs.windows(2) {
                assert!(pair[0].0 < pair[1].0, "keys are ascending");
            }
            for (key, _) in pairs {
                assert!(lower.is_none_or(|lower| lower <= &**key), "key is below the lower bound");
                assert!(upper.is_none_or(|upper| &**key < upper), "key is not below the upper bound");
            }
            (pairs.len(), 1)
        }
        Node::Inner(children) => {
            assert!(children.len() >= if is_root { 2 } else { MIN_SLOTS });
            assert_eq!(&*children[0].0, lower.unwrap_or_default(), "a first slot repeats its node's bound");
            let below: Vec<(usize, usize)> = (0..children.len())
                .map(|at| {
                    let lower = if at == 0 { lower } else { Some(&*children[at].0) };
                    let upper = children.get(at + 1).map_or(upper, |(bound, _)| Some(&**bound));
                    let branch = &children[at].1;
                    assert!(
                        branch.node.newest() <= branch.newest,
                        "newest is an upper bound for the subtree"
                    );
                    assert_eq!(branch.usage, branch.node.usage_of_first(branch.node.slots()));
                    check(&branch.node, lower, upper, false)
                })
                .collect();
            assert!(below.iter().all(|(_, depth)| *depth == below[0].1), "leaves are at the same depth");
            (below.iter().map(|(pairs, _)| pairs).sum(), below[0].1 + 1)
        }
    }
}

fn assert_same(map: &OrderedMap<u64>, model: &BTreeMap<Vec<u8>, u64>) {
    assert_eq!(check(&map.root, None, None, true).0, map.len());
    assert_eq!(map.len(), model.len());
    assert_eq!(map.is_empty(), model.is_empty());
    let pairs = map.range_from(Bound::Unbounded);
    assert!(pairs.eq(model.iter().map(|(key, value)| (&key[..], value))));
}

/// The bytes of a number, cut short for every seventh number so that some keys are prefixes of others.
fn key(number: u16) -> Vec<u8> {
    let bytes = number.to_be_bytes();
    if number.is_multiple_of(7) { bytes[..1].to_vec() } else { bytes.to_vec() }
}

#[test]
fn inner_nodes_split_and_merge_in_a_deep_tree() {
    let mut map = OrderedMap::default();
    let mut model = BTreeMap::new();
    // Ascending, descending and scattered insertions exercise every split position.
    for number in (0..3000_u16).chain((9000..12000).rev()).chain((0..9000_u16).map(|n| n.wrapping_mul(40503)))
    {
        assert_eq!(map.insert(&key(number), 1), model.insert(key(number), 1));
    }
    assert_same(&map, &model);
    assert!(check(&map.root, None, None, true).1 >= 3, "deep enough for inner nodes to be joined");
    let before = map.clone();
    for (count, number) in (0..u16::MAX).map(|n: u16| n.wrapping_mul(25717)).enumerate() {
        assert_eq!(map.remove(&key(number)), model.remove(&key(number)));
        if count % 4096 == 0 {
            assert_same(&map, &model);
        }
    }
    assert_same(&map, &model);
    assert!(map.len() < 2);
    assert_eq!(check(&before.root, None, None, true).0, before.len(), "the clone is unchanged");
}

#[derive(Clone, Debug)]
enum Step {
    Insert(u16),
    Remove(u16),
    Clone,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let number = 0_u16..600;
    let step = prop_oneof![
        8 => number.clone().prop_map(Step::Insert),
        5 => number.prop_map(Step::Remove),
        1 => Just(Step::Clone),
    ];
    prop::collection::vec(step, 0..1500)
}

#[test]
fn a_map_is_built_from_sorted_pairs_of_any_number() {
    for count in (0..=100_u64).chain([575, 576, 577, 578, 5000, 13823, 13824, 13825]) {
        let mut model: BTreeMap<Vec<u8>, u64> = (0..count).map(|n| (n.to_be_bytes().to_vec(), n)).collect();
        let pairs = model.iter().map(|(key, value)| (Key::from(&key[..]), *value));
        let mut map = OrderedMap::from_sorted(pairs).unwrap();
        assert_same(&map, &model);
        for number in (0..count + 3).step_by(3) {
            let key = (2 * number).to_be_bytes();
            assert_eq!(map.insert(&key, 7), model.insert(key.to_vec(), 7));
            let key = number.to_be_bytes();
            assert_eq!(map.remove(&key), model.remove(&key[..]));
        }
        assert_same(&map, &model);
    }
}

#[test]
fn from_sorted_rejects_unsorted_pairs() {
    let build = |keys: &[&str]| {
        OrderedMap::from_sorted(keys.iter().map(|key| (Key::from(key.as_bytes()), 1_u64))).map(drop)
    };
    assert_eq!(build(&["", "a", "aa", "b"]), Ok(()));
    assert_eq!(build(&["a", "a"]), Err(OrderError));
    assert_eq!(build(&["b", "a"]), Err(OrderError));
    // The last pair of one leaf and the first of the next.
    let keys: Vec<String> = (0..=MAX_SLOTS).map(|n| format!("{n:02}")).collect();
    let mut keys: Vec<&str> = keys.iter().map(|key| &**key).collect();
    assert_eq!(build(&keys), Ok(()));
    keys[MAX_SLOTS] = keys[MAX_SLOTS - 1];
    assert_eq!(build(&keys), Err(OrderError));
}

/// Returns the bytes that a subtree has requested from the allocator.
fn allocated_bytes(node: &Node<u64>) -> usize {
    let slots = match node {
        Node::Leaf(pairs) => pairs.capacity() * size_of::<(Key, u64)>(),
        Node::Inner(children) => {
            let below = children.iter().map(|(_, branch)| allocated_bytes(&branch.node));
            children.capacity() * size_of::<Child<u64>>() + below.sum::<usize>()
        }
    };
    2 * size_of::<usize>() + size_of::<Node<u64>>() + slots
}

#[test]
fn a_pair_of_40_bytes_takes_at_most_51_bytes_in_any_insertion_order() {
    let orders: [fn(u64) -> u64; 3] = [|n| n, |n| !n, |n| twox_hash::XxHash3_64::oneshot(&n.to_le_bytes())];
    for order in orders {
        let mut map = OrderedMap::default();
        for number in 0..20_000 {
            map.insert(&order(number).to_be_bytes(), number);
        }
        let pairs = map.range_from(Bound::Unbounded).map(|(key, value)| (Key::from(key), *value));
        for map in [&map, &OrderedMap::from_sorted(pairs).unwrap()] {
            let bytes = allocated_bytes(&map.root);
            assert!(bytes <= 51 * map.len(), "{bytes} bytes for {} pairs", map.len());
        }
    }
}

#[test]
fn range_since_skips_most_older_entries() {
    let mut map = OrderedMap::default();
    for number in (0..5000_u16).chain((0..5000).step_by(1000)) {
        let before = map.insert(&number.to_be_bytes(), 1_u64);
        map.insert(&number.to_be_bytes(), before.map_or(1, |before| before + 1));
    }
    let seen = map.range_since(Bound::Unbounded, Revision::new(2)).count();
    assert!((5..=7 * MAX_SLOTS).contains(&seen), "{seen} of 5000");
}

proptest! {
    /// The map behaves like a `BTreeMap`, and changes never affect an earlier clone.
    #[test]
    fn agrees_with_a_standard_map_and_keeps_clones_apart(steps in steps()) {
        let mut map = OrderedMap::default();
        let mut model = BTreeMap::new();
        let mut clones = Vec::new();
        for (step, value) in steps.into_iter().zip(0_u64..) {
            match step {
                Step::Insert(number) => {
                    prop_assert_eq!(map.insert(&key(number), value), model.insert(key(number), value));
                }
                Step::Remove(number) => prop_assert_eq!(map.remove(&key(number)), model.remove(&key(number))),
                Step::Clone => clones.push((map.clone(), model.clone())),
            }
        }
        clones.push((map, model));
        for (map, model) in &clones {
            assert_same(map, model);
        }
    }

    /// A range from any start, whether that key exists or not, yields the pairs from there on. In reverse, it yields
    /// those before.
    #[test]
    fn a_range_respects_its_start_bound(
        numbers in prop::collection::btree_set(0_u16..2000, 0..500),
        start in 0_u16..2100,
        since in 0_u64..2100,
    ) {
        let mut map = OrderedMap::default();
        let model: BTreeMap<Vec<u8>, u64> = numbers.iter().map(|n| (key(*n), u64::from(*n))).collect();
        for (key, value) in &model {
            map.insert(key, *value);
        }
        let start = key(start);
        for bound in [Bound::Included(&start[..]), Bound::Excluded(&start[..]), Bound::Unbounded] {
            let wanted: Vec<_> = model.range::<[u8], _>((bound, Bound::Unbounded)).map(|(k, v)| (&k[..], v)).collect();
            prop_assert_eq!(map.range_from(bound).collect::<Vec<_>>(), wanted);
        }
        for end in [Some(&start[..]), None] {
            let bound = end.map_or(Bound::Unbounded, Bound::Excluded);
            let before = model.range::<[u8], _>((Bound::Unbounded, bound)).rev().map(|(k, v)| (&k[..], v));
            prop_assert!(map.reversed_before(end).eq(before));
            for first in [&b""[..], &[3], &start] {
                let in_range = |key: &[u8]| key >= first && end.is_none_or(|end| key < end);
                let wanted = model.iter().filter(|(key, _)| in_range(key));
                let wanted: Usage = wanted.map(|(key, value)| Usage::for_pair(key, value.size_bytes())).sum();
                prop_assert_eq!(map.usage(first, end), wanted);
            }
        }
        let since = Revision::new(since);
        let newer = |(_, value): &(&[u8], &u64)| value.revised_at() >= since;
        let found: Vec<_> = map.range_since(Bound::Included(&start), since).filter(newer).collect();
        let wanted = model.range::<[u8], _>((Bound::Included(&start[..]), Bound::Unbounded));
        prop_assert_eq!(found, wanted.map(|(k, v)| (&k[..], v)).filter(newer).collect::<Vec<_>>());
        for number in 0..2100 {
            prop_assert_eq!(map.get(&key(number)), model.get(&key(number)));
        }
    }
}

#[test]
fn prefetching_takes_any_keys_in_a_map_of_any_depth() {
    let mut map = OrderedMap::default();
    for number in 1..=1000_u64 {
        let key = number.to_be_bytes();
        map.prefetch([&[][..], &key, &(number - 1).to_be_bytes(), &[255; 40]].into_iter());
        map.prefetch(std::iter::empty());
        assert_eq!(map.insert(&key, number), None);
    }
}
