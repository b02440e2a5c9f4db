//! Bounds a run of the validator, which has no limits of its own.
//!
//! The validator sees the document through [`Part`], which counts each access and each error. A run that exceeds a limit
//! is unwound. The validator creates some parts itself, without a context, so the counts belong to the thread.

use std::borrow::Cow;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use jsonschema::JsonType;
use jsonschema::json::{Array, Json, Node, NodeIdentity, Object, SerdeJson};
use jsonschema_value::LazyInstance;
use lograft_admission::tenants::PoolPermit;
use serde_json::{Number, Value, map};

use super::effort::Effort;
use super::violations::escape;
use crate::Error;

/// The accesses of one run. That many take about 0.2 s.
pub(super) const MAX_STEPS: usize = 1 << 24;

/// Reading this much of a string counts as a step.
const STEP_BYTES: usize = 16;

/// Beyond this, a chain of references can take up to 16 MiB before its next access.
const MAX_STACK_BYTES: usize = 4 << 20;

/// The errors of one run. That is enough for a few at each key of the largest document.
const MAX_ERRORS_BYTES: usize = 32 << 20;

/// Memory for errors is reserved in parts of at least this size.
const RESERVED_BYTES: usize = 64 << 10;

/// The errors that need no reservation of their own, so that a check which has begun can always name a key.
const FREE_ERRORS_BYTES: usize = 16 << 10;

/// A run that has not finished.
#[derive(Debug)]
pub(super) struct Stopped {
    pub(super) why: Stop,
    /// The address of the value that has had the last error.
    last_wrong: usize,
}

impl Stopped {
    /// Returns the JSON Pointer of the value that has had the last error.
    pub(super) fn last_wrong(&self, document: &Value) -> Option<String> {
        if std::ptr::from_ref(document).addr() == self.last_wrong {
            return Some(String::new());
        }
        match document {
            Value::Object(members) => members.iter().find_map(|(name, member)| {
                self.last_wrong(member).map(|rest| format!("/{}{rest}", escape(name)))
            }),
            Value::Array(items) => items
                .iter()
                .enumerate()
                .find_map(|(index, item)| self.last_wrong(item).map(|rest| format!("/{index}{rest}"))),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
        }
    }
}

/// Why a run has not finished.
#[derive(Debug)]
pub(super) enum Stop {
    /// It has too many steps, or is too deep.
    TooComplex,
    TooManyErrors,
    /// The node has no memory for it, or its request has ended.
    Failed(Error),
}

struct Meter {
    effort: Effort,
    steps: usize,
    stack_start: usize,
    /// What one error takes, apart from its path.
    error_bytes: usize,
    errors_bytes: usize,
    reserved_bytes: usize,
    permits: Vec<PoolPermit>,
    last_wrong: usize,
}

thread_local! {
    static METER: RefCell<Option<Meter>> = const { RefCell::new(None) };
}

/// Runs `validate` on a document. Also returns the memory that is reserved for its errors, each of which takes
/// `error_bytes`.
pub(super) fn run<'a, T>(
    document: &'a Value,
    effort: &Effort,
    error_bytes: usize,
    validate: impl FnOnce(Part<'a>) -> T,
) -> Result<(T, Vec<PoolPermit>), Stopped> {
    METER.set(Some(Meter {
        effort: effort.clone(),
        steps: 0,
        stack_start: stack_position(),
        error_bytes,
        errors_bytes: 0,
        reserved_bytes: FREE_ERRORS_BYTES,
        permits: Vec::new(),
        last_wrong: 0,
    }));
    // A validator keeps no state of a run, so it stays usable.
    let result = catch_unwind(AssertUnwindSafe(|| validate(Part { value: document, path_bytes: 0 })));
    let meter = METER.take().expect("runs should not nest");

    match result.map_err(|payload| payload.downcast::<Stop>()) {
        Ok(result) => Ok((result, meter.permits)),
        Err(Ok(stop)) => Err(Stopped { why: *stop, last_wrong: meter.last_wrong }),
        Err(Err(panic)) => resume_unwind(panic),
    }
}

fn stack_position() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}

/// Unlike a panic, this unwinding runs no hook.
fn charge(count: impl FnOnce(&mut Meter) -> Result<(), Stop>) {
    if let Some(Err(stop)) = METER.with_borrow_mut(|meter| meter.as_mut().map(count)) {
        resume_unwind(Box::new(stop));
    }
}

fn step(steps: usize) {
    charge(|meter| {
        meter.steps += steps;
        if meter.steps > MAX_STEPS || meter.stack_start.abs_diff(stack_position()) > MAX_STACK_BYTES {
            return Err(Stop::TooComplex);
        }
        meter.effort.proceed().map_err(Stop::Failed)
    });
}

impl Meter {
    fn add_error(&mut self, value: &Value, own_bytes: usize) -> Result<(), Stop> {
        self.last_wrong = std::ptr::from_ref(value).addr();
        self.errors_bytes += self.error_bytes + own_bytes;
        if self.errors_bytes > MAX_ERRORS_BYTES {
            return Err(Stop::TooManyErrors);
        }
        if self.errors_bytes > self.reserved_bytes {
            let bytes = (self.errors_bytes - self.reserved_bytes).max(RESERVED_BYTES);
            self.permits.push(self.effort.reserve(bytes).map_err(Stop::Failed)?);
            self.reserved_bytes += bytes;
        }
        Ok(())
    }
}

/// The representation of JSON that consists of [`Part`]s.
pub(super) struct Metered;

/// A value within a document.
#[derive(Clone, Copy)]
pub(super) struct Part<'a, T = Value> {
    value: &'a T,
    /// About the length of its path, of which each error has a copy.
    path_bytes: usize,
}

/// The members of an object, or the items of an array.
pub(super) struct Children<I> {
    children: I,
    path_bytes: usize,
}

impl<'a> Part<'a> {
    fn child(value: &'a Value, parent_path_bytes: usize, name: &str) -> Self {
        step(1);
        Self { value, path_bytes: parent_path_bytes + name.len() + 8 }
    }

    fn visit(&self) -> &'a Value {
        step(1);
        self.value
    }

    /// For an access that reads all of a string, or each child.
    fn scan(&self) -> &'a Value {
        step(match self.value {
            Value::String(text) => 1 + text.len() / STEP_BYTES,
            Value::Array(items) => 1 + items.len(),
            Value::Object(members) => 1 + members.len(),
            Value::Null | Value::Bool(_) | Value::Number(_) => 1,
        });
        self.value
    }
}

impl Json for Metered {
    type Node<'a> = Part<'a>;
    type PreparedKey = String;
    type StringBuffer = ();

    const KEYS_PER_LOOKUP: usize = SerdeJson::KEYS_PER_LOOKUP;
    const SORTED_MEMBERS: bool = SerdeJson::SORTED_MEMBERS;
    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> String {
        key.to_owned()
    }

    fn with_string_node<T>(buffer: &mut (), string: &str, visit: impl FnOnce(Part<'_>) -> T) -> T {
        SerdeJson::with_string_node(buffer, string, |value| visit(Part { value, path_bytes: string.len() }))
    }
}

impl<'a> Node<'a, Metered> for Part<'a> {
    type Object = Part<'a, map::Map<String, Value>>;
    type Array = Part<'a, Vec<Value>>;
    type Number = &'a Number;

    fn as_object(&self) -> Option<Self::Object> {
        self.visit().as_object().map(|value| Part { value, path_bytes: self.path_bytes })
    }

    fn as_array(&self) -> Option<Self::Array> {
        self.visit().as_array().map(|value| Part { value, path_bytes: self.path_bytes })
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        if self.value.is_string() { self.scan() } else { self.visit() }.as_str().map(Cow::Borrowed)
    }

    fn as_number(&self) -> Option<&'a Number> {
        self.visit().as_number()
    }

    fn as_boolean(&self) -> Option<bool> {
        self.visit().as_bool()
    }

    fn is_null(&self) -> bool {
        self.visit().is_null()
    }

    fn json_type(&self) -> JsonType {
        Node::<SerdeJson>::json_type(&self.visit())
    }

    fn to_value(&self) -> Cow<'a, Value> {
        Cow::Borrowed(self.visit())
    }

    /// The validator calls this once for each error. It gets no value, because it would copy that for each alternative
    /// of a union. An error may still list the children that are not allowed.
    fn lazy_value(&self) -> LazyInstance<'a> {
        let listed_bytes = match self.scan() {
            Value::Object(members) => members.keys().map(|name| size_of::<String>() + name.len()).sum(),
            Value::Array(items) => items.len() * size_of::<String>(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
        };
        charge(|meter| meter.add_error(self.value, 2 * self.path_bytes + listed_bytes));
        LazyInstance::Ready(Cow::Owned(Value::Null))
    }

    fn identity(&self) -> Option<NodeIdentity> {
        Node::<SerdeJson>::identity(&self.visit())
    }
}

impl<'a> Object<'a, Metered> for Part<'a, map::Map<String, Value>> {
    type Node = Part<'a>;
    type MemberName = &'a str;
    type MembersIter = Children<map::Iter<'a>>;

    fn len(&self) -> usize {
        self.value.len()
    }

    fn get(&self, name: &String) -> Option<Part<'a>> {
        step(1);
        self.value.get(name).map(|value| Part::child(value, self.path_bytes, name))
    }

    fn members(&self) -> Self::MembersIter {
        Children { children: self.value.iter(), path_bytes: self.path_bytes }
    }
}

impl<'a> Iterator for Children<map::Iter<'a>> {
    type Item = (&'a str, Part<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        self.children.next().map(|(name, value)| (name.as_str(), Part::child(value, self.path_bytes, name)))
    }
}

impl<'a> Array<'a, Metered> for Part<'a, Vec<Value>> {
    type Node = Part<'a>;
    type ElementsIter = Children<std::slice::Iter<'a, Value>>;

    fn len(&self) -> usize {
        self.value.len()
    }

    fn elements(&self) -> Self::ElementsIter {
        Children { children: self.value.iter(), path_bytes: self.path_bytes }
    }

    fn is_unique(&self) -> bool {
        step(self.value.len());
        jsonschema::json::unique::is_unique(self.value)
    }
}

impl<'a> Iterator for Children<std::slice::Iter<'a, Value>> {
    type Item = Part<'a>;

    fn next(&mut self) -> Option<Part<'a>> {
        self.children.next().map(|value| Part::child(value, self.path_bytes, ""))
    }
}
