//! The filters `sort` and `dictsort`, in an order that escape marks do not change.

use std::collections::BTreeMap;

use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Error, State, Value, filters};

/// The variable that passes the mark of a chat to the filters. Templates are unlikely to use this name.
pub(super) const MARK_VARIABLE: &str = "__mark";

/// Returns what a value is sorted by: a text without its marks, or else the value.
pub(super) fn sort_key(state: &State<'_, '_>, value: &Value) -> Value {
    let mark = state.lookup(MARK_VARIABLE).unwrap_or_default();
    match (value.as_str(), mark.as_str()) {
        (Some(text), Some(mark)) if text.contains(mark) => Value::from(text.replace(mark, "")),
        _ => value.clone(),
    }
}

/// Implements `{{ items | sort }}`.
pub(super) fn sort(state: &State<'_, '_>, items: Value, options: Kwargs) -> Result<Value, Error> {
    if options.has("attribute") {
        return filters::sort(state, items, options);
    }

    let mut keyed = Vec::new();
    for item in items.try_iter()? {
        state.consume_fuel(1)?;
        keyed.push(Value::from(vec![sort_key(state, &item), item]));
    }

    let option = |name| Ok::<_, Error>((name, options.get::<Value>(name)?));
    let by_key = options.args().map(option).chain([Ok(("attribute", Value::from("0")))]);
    let sorted = filters::sort(state, Value::from(keyed), by_key.collect::<Result<_, _>>()?)?;
    sorted.try_iter()?.map(|pair| pair.get_item_by_index(1)).collect()
}

/// Implements `{{ mapping | dictsort }}`.
pub(super) fn dictsort(state: &State<'_, '_>, mapping: &Value, options: Kwargs) -> Result<Value, Error> {
    if mapping.kind() != ValueKind::Map {
        return filters::dictsort(mapping, options);
    }

    let mut unmarked = Vec::new();
    let mut names = BTreeMap::new();
    for name in mapping.try_iter()? {
        state.consume_fuel(1)?;
        unmarked.push((sort_key(state, &name), mapping.get_item(&name)?));
        names.insert(sort_key(state, &name), name);
    }

    let restore = |pair: Value| {
        let name = names.get(&pair.get_item_by_index(0)?).cloned().unwrap_or_default();
        Ok(Value::from((name, pair.get_item_by_index(1)?)))
    };
    filters::dictsort(&Value::from_pairs(unmarked), options)?.try_iter()?.map(restore).collect()
}
