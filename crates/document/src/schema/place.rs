//! The parts of a schema that apply to one value of a document, and what they make of its text.

use lograft_types::Kind;
use serde_json::Value;

use super::NullRule;
use super::part::{ARRAY, NULL, OBJECT, Part, STRING, Types, type_of};
use crate::MAX_DEPTH;
use crate::document::to_value;
use crate::read::{Folder, Tree, stated_kind};
use crate::spelling::{is_readable_as, is_typed, json_kind};

/// How many parts are followed for one value. References can multiply them, and any further ones allow everything.
const MAX_STEPS: usize = 1 << 14;

/// One place in a document.
pub(crate) struct Place<'s> {
    parts: &'s [Part],
    pub(super) rule: Rule<'s>,
}

pub(super) enum Rule<'s> {
    /// The keywords of a part, without the parts that apply in its place.
    Own(&'s Part),
    All(Vec<Rule<'s>>),
    Any(Vec<Rule<'s>>),
}

const ANYTHING: Rule<'_> = Rule::All(Vec::new());
const NOTHING: Rule<'_> = Rule::Any(Vec::new());

impl<'s> Rule<'s> {
    /// Whether the rule holds, given which of its parts do.
    pub(super) fn holds(&self, test: &mut dyn FnMut(&'s Part) -> bool) -> bool {
        match self {
            Self::Own(part) => test(part),
            Self::All(rules) => rules.iter().all(|rule| rule.holds(test)),
            Self::Any(rules) => rules.iter().any(|rule| rule.holds(test)),
        }
    }

    pub(super) fn named(&self) -> Types {
        match self {
            Self::Own(part) => part.named,
            Self::All(rules) | Self::Any(rules) => rules.iter().fold(0, |types, rule| types | rule.named()),
        }
    }

    pub(super) fn admits(&self, value: &Value) -> bool {
        let is_equal =
            |choice: &Value| choice == value || value.is_number() && choice.as_f64() == value.as_f64();
        self.holds(&mut |part| {
            part.refused & type_of(value) == 0
                && part.choices.as_ref().is_none_or(|choices| choices.iter().any(is_equal))
        })
    }

    /// Like [`Self::admits`] for a string, but also tries the patterns.
    fn admits_text(&self, text: &str) -> bool {
        self.holds(&mut |part| {
            part.refused & STRING == 0
                && part.choices.as_ref().is_none_or(|choices| choices.iter().any(|choice| choice == text))
                && part.pattern.as_ref().is_none_or(|pattern| pattern.is_match(text) != Some(false))
        })
    }

    pub(super) fn admits_type(&self, wanted: Types) -> bool {
        self.holds(&mut |part| part.refused & wanted == 0)
    }
}

impl<'s> Place<'s> {
    /// Returns the place of a whole document. If its contents are known, they select among alternatives.
    pub(super) fn root(parts: &'s [Part], folder: Option<&Folder<'_>>) -> Self {
        Self { parts, rule: Walk { parts, steps: 0 }.expand(0, folder, 0) }
    }

    /// Returns the place of a member, or of an item whose index is `name`.
    pub(crate) fn inner(&self, name: &str, is_item: bool, folder: Option<&Folder<'_>>) -> Self {
        let index = name.parse().ok().filter(|_| is_item);
        let rule = Walk { parts: self.parts, steps: 0 }.inner(&self.rule, name, index, folder);
        Self { parts: self.parts, rule }
    }

    /// Decides what a text without a stated type stands for; `None` if the schema does not care.
    pub(crate) fn kind_of(&self, text: &str, inherited: Option<Kind>) -> Option<Kind> {
        let other = json_kind(text).map(|kind| (kind, to_value(kind, text)));
        let other = other.filter(|(_, value)| self.rule.admits(value));
        match inherited {
            Some(Kind::Text) if other.is_none() || self.rule.admits_text(text) => return inherited,
            Some(kind) if kind != Kind::Text && self.rule.admits(&to_value(kind, text)) => return inherited,
            Some(_) | None => {}
        }

        let Some((kind, value)) = other else {
            // Only text that a reader could take for something else needs a kind.
            return json_kind(text).map(|_| Kind::Text);
        };
        let named = self.rule.named();
        let is_named = named & type_of(&value) != 0;
        // A reader would lose the spelling of a number such as `1.10`, which a string keeps.
        let prefers_text = named & STRING != 0 && !(is_named && (is_typed(text) || value.is_array()));
        if is_named && !prefers_text || !self.rule.admits_text(text) {
            return Some(kind);
        }
        prefers_text.then_some(Kind::Text)
    }

    /// Whether a folder whose names are indexes is a list; `None` if the schema does not say.
    pub(crate) fn wants_list(&self) -> Option<bool> {
        let is_wanted = |wanted| self.rule.named() & wanted != 0 && self.rule.admits_type(wanted);
        if is_wanted(OBJECT) { Some(false) } else { is_wanted(ARRAY).then_some(true) }
    }

    pub(super) fn null_rule(&self) -> NullRule {
        let named = self.rule.named();
        if !self.rule.admits(&Value::Null) {
            NullRule::Refused { is_mapping: named & OBJECT != 0 }
        } else if named & NULL != 0 {
            NullRule::Named
        } else {
            NullRule::Allowed
        }
    }
}

/// Finds the rule for one value.
struct Walk<'s> {
    parts: &'s [Part],
    steps: usize,
}

impl<'s> Walk<'s> {
    /// Returns the rule of a part, together with all parts that it applies to the same value.
    fn expand(&mut self, position: usize, folder: Option<&Folder<'_>>, depth: usize) -> Rule<'s> {
        self.steps += 1;
        if self.steps > MAX_STEPS || depth > MAX_DEPTH {
            return ANYTHING;
        }
        let part = &self.parts[position];
        let is_present = |name: &str| folder.is_some_and(|folder| folder.members.contains_key(name));
        let dependents = part.dependents.iter().filter(|(name, _)| is_present(name)).map(|(_, inner)| inner);
        let mut rules: Vec<_> =
            part.all.iter().chain(dependents).map(|inner| self.expand(*inner, folder, depth + 1)).collect();

        for alternatives in &part.alternatives {
            let all =
                alternatives.iter().map(|inner| self.expand(*inner, folder, depth + 1)).collect::<Vec<_>>();
            let (fitting, others): (Vec<_>, Vec<_>) =
                all.into_iter().partition(|rule| folder.is_none_or(|folder| self.may_fit(rule, folder)));
            rules.push(Rule::Any(if fitting.is_empty() { others } else { fitting }));
        }
        if let Some(condition) = part.condition {
            let [test, then, otherwise] = condition.map(|inner| self.expand(inner, folder, depth + 1));
            rules.push(match folder {
                Some(folder) if self.may_fit(&test, folder) => then,
                Some(_) => otherwise,
                None => Rule::Any(vec![then, otherwise]),
            });
        }

        if rules.is_empty() {
            return Rule::Own(part);
        }
        rules.push(Rule::Own(part));
        Rule::All(rules)
    }

    /// Whether a folder has the required names of a rule, and values that it allows, such as the tag of a union.
    fn may_fit(&mut self, rule: &Rule<'s>, folder: &Folder<'_>) -> bool {
        rule.holds(&mut |part| {
            let fits = |(name, position): (&String, &usize)| {
                let Some(&Tree::Key { text, value_type, .. }) = folder.members.get(&**name) else {
                    return true;
                };
                let rule = self.expand(*position, None, 0);
                let kinds = match stated_kind(text, value_type) {
                    Some(stated) => [Some(stated), None, None],
                    None => [Some(Kind::Text), json_kind(text), value_type.kind()],
                };
                let mut kinds = kinds.into_iter().flatten().filter(|kind| is_readable_as(*kind, text));
                kinds.any(|kind| rule.admits(&to_value(kind, text)))
            };
            part.refused & (OBJECT | ARRAY) != OBJECT | ARRAY
                && part.required.iter().all(|name| folder.members.contains_key(&**name))
                && part.properties.iter().all(fits)
        })
    }

    /// Returns what the rule of a collection demands of a member, or of the item at `index`.
    fn inner(
        &mut self,
        rule: &Rule<'s>,
        name: &str,
        index: Option<usize>,
        folder: Option<&Folder<'_>>,
    ) -> Rule<'s> {
        let mut each =
            |rules: &[Rule<'s>]| rules.iter().map(|rule| self.inner(rule, name, index, folder)).collect();
        let part = match rule {
            Rule::All(rules) => return Rule::All(each(rules)),
            Rule::Any(rules) => return Rule::Any(each(rules)),
            Rule::Own(part) => *part,
        };
        if part.refused & if index.is_some() { ARRAY } else { OBJECT } != 0 {
            return NOTHING;
        }
        if let Some(index) = index {
            let item = part.first_items.get(index).copied().or(part.other_items);
            return item.map_or(ANYTHING, |item| self.expand(item, folder, 0));
        }

        let matching =
            part.pattern_properties.iter().filter(|(pattern, _)| pattern.is_match(name) == Some(true));
        let described = part.properties.get(name).into_iter().chain(matching.map(|(_, position)| position));
        let rules: Vec<_> = described.map(|position| self.expand(*position, folder, 0)).collect();
        match (part.other_properties, part.unevaluated_properties) {
            _ if !rules.is_empty() => Rule::All(rules),
            (Some(other), _) => self.expand(other, folder, 0),
            (None, Some(other)) => Rule::Any(vec![self.expand(other, folder, 0), ANYTHING]),
            (None, None) => ANYTHING,
        }
    }
}
