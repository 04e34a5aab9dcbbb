//! Evaluates the macros that loop over a list or a map, such as `all`, `filter` and `map`.
//!
//! Kubernetes runs such a macro as a loop that collects its result in an accumulator variable. It
//! charges a cost for each read of that variable. The costs in this file follow that loop.

use std::collections::BTreeMap;

use super::{EvalResult, Evaluator, insert_unique_key};
use crate::estimate::LIST_COST;
use crate::functions::sort_list_by_keys;
use crate::program::{LoopKind, LoopMacro};
use crate::run::Fault;
use crate::value::{List, Map, Value};

/// The index and value of each item of a list, or the key and value of each entry of a map.
type KeyValuePairs<'a> = Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + 'a>;

impl<'a> Evaluator<'a, '_> {
    pub(super) fn eval_loop_macro(&mut self, loop_macro: &'a LoopMacro) -> EvalResult<'a> {
        let collection = self.eval(&loop_macro.collection)?;
        let is_list = matches!(collection, Value::List(_));
        let elements: KeyValuePairs<'a> =
            match &collection {
                Value::List(list) => {
                    let list = list.clone();
                    Box::new((0..list.len()).filter_map(move |index| {
                        Some((Value::Int(index as i64), list.get(index)?))
                    }))
                }
                Value::Map(map) => {
                    self.run.allocate(map.size() * 2 * size_of::<Value<'_>>())?;
                    map.entries()
                }
                _ => return Err(Fault::NoSuchOverload),
            };
        let outer_local_count = self.locals.len();
        let result = match loop_macro.kind {
            LoopKind::All => self.eval_all_or_exists(loop_macro, elements, is_list, false),
            LoopKind::Exists => self.eval_all_or_exists(loop_macro, elements, is_list, true),
            LoopKind::ExistsOne => self.eval_exactly_one_match_macro(loop_macro, elements, is_list),
            LoopKind::Map | LoopKind::Filter => self.build_list(loop_macro, elements, is_list),
            LoopKind::TransformMap | LoopKind::TransformMapEntry => {
                self.build_map(loop_macro, elements, is_list)
            }
            LoopKind::SortBy => match &collection {
                Value::List(list) => self.eval_sort_by(loop_macro, list, elements),
                _ => Err(Fault::NoSuchOverload),
            },
        };
        self.locals.truncate(outer_local_count);
        result
    }

    /// Assigns one element of the collection to the macro's variables. Returns the value of the
    /// first variable, which is a list's item or index, or a map's key.
    fn bind_loop_variables(
        &mut self,
        loop_macro: &LoopMacro,
        outer_local_count: usize,
        (key, value): (Value<'a>, Value<'a>),
        is_list: bool,
    ) -> Value<'a> {
        self.locals.truncate(outer_local_count);
        if loop_macro.has_two_variables {
            self.locals.extend([key.clone(), value]);
            return key;
        }
        let element = if is_list { value } else { key };
        self.locals.push(element.clone());
        element
    }

    fn passes_filter(&mut self, loop_macro: &'a LoopMacro) -> Result<bool, Fault> {
        let Some(filter) = &loop_macro.filter else { return Ok(true) };
        match self.eval(filter)? {
            Value::Bool(value) => Ok(value),
            _ => Err(Fault::NoSuchOverload),
        }
    }

    /// Evaluates the macro `all` or `exists`. If one element gives the value `decisive`, that
    /// decides the whole result. The value is false for `all`, and true for `exists`.
    fn eval_all_or_exists(
        &mut self,
        loop_macro: &'a LoopMacro,
        elements: KeyValuePairs<'a>,
        is_list: bool,
        decisive: bool,
    ) -> EvalResult<'a> {
        let outer_local_count = self.locals.len();
        let loop_condition_cost = if decisive { 3 } else { 2 };
        let mut first_fault = None;
        let mut decided = false;
        for element in elements {
            self.run.charge(loop_condition_cost)?;
            if decided {
                break;
            }
            self.run.charge(1)?;
            self.bind_loop_variables(loop_macro, outer_local_count, element, is_list);
            match self.eval(&loop_macro.body) {
                Ok(Value::Bool(value)) => decided = value == decisive,
                Ok(_) => first_fault = first_fault.or(Some(Fault::NoSuchOverload)),
                Err(limit) if limit.is_limit() => return Err(limit),
                Err(err) => first_fault = first_fault.or(Some(err)),
            }
        }
        self.run.charge(1)?;
        match first_fault {
            Some(fault) if !decided => Err(fault),
            _ => Ok(Value::Bool(decided == decisive)),
        }
    }

    fn eval_exactly_one_match_macro(
        &mut self,
        loop_macro: &'a LoopMacro,
        elements: KeyValuePairs<'a>,
        is_list: bool,
    ) -> EvalResult<'a> {
        let outer_local_count = self.locals.len();
        let mut count = 0;
        for element in elements {
            self.bind_loop_variables(loop_macro, outer_local_count, element, is_list);
            match self.eval(&loop_macro.body)? {
                Value::Bool(true) => {
                    self.run.charge(2)?;
                    count += 1;
                }
                Value::Bool(false) => {}
                _ => return Err(Fault::NoSuchOverload),
            }
        }
        self.run.charge(2)?;
        Ok(Value::Bool(count == 1))
    }

    fn build_list(
        &mut self,
        loop_macro: &'a LoopMacro,
        elements: KeyValuePairs<'a>,
        is_list: bool,
    ) -> EvalResult<'a> {
        let outer_local_count = self.locals.len();
        let mut items = Vec::new();
        for element in elements {
            let element = self.bind_loop_variables(loop_macro, outer_local_count, element, is_list);
            if !self.passes_filter(loop_macro)? {
                continue;
            }
            let item = if loop_macro.kind == LoopKind::Filter {
                match self.eval(&loop_macro.body)? {
                    Value::Bool(true) => self.run.charge(1)?,
                    Value::Bool(false) => continue,
                    _ => return Err(Fault::NoSuchOverload),
                }
                element
            } else {
                self.eval(&loop_macro.body)?
            };
            self.run.charge(LIST_COST + 2)?;
            self.run.allocate(size_of::<Value<'_>>())?;
            items.push(item);
        }
        self.run.charge(1)?;
        Ok(Value::List(List::new(items)))
    }

    fn build_map(
        &mut self,
        loop_macro: &'a LoopMacro,
        elements: KeyValuePairs<'a>,
        is_list: bool,
    ) -> EvalResult<'a> {
        let outer_local_count = self.locals.len();
        let mut map = BTreeMap::new();
        for element in elements {
            let key = self.bind_loop_variables(loop_macro, outer_local_count, element, is_list);
            if !self.passes_filter(loop_macro)? {
                continue;
            }
            let value = self.eval(&loop_macro.body)?;
            self.run.allocate(100)?;
            if loop_macro.kind == LoopKind::TransformMap {
                self.run.charge(3)?;
                insert_unique_key(&mut self.run, &mut map, &key, value)?;
                continue;
            }
            self.run.charge(2)?;
            let Value::Map(entries) = value else { return Err(Fault::NoSuchOverload) };
            self.run.allocate(entries.size() * 100)?;
            for (key, value) in entries.entries() {
                insert_unique_key(&mut self.run, &mut map, &key, value)?;
            }
        }
        self.run.charge(1)?;
        Ok(Value::Map(Map::new(map)))
    }

    fn eval_sort_by(
        &mut self,
        loop_macro: &'a LoopMacro,
        list: &List<'a>,
        elements: KeyValuePairs<'a>,
    ) -> EvalResult<'a> {
        let outer_local_count = self.locals.len();
        let mut keys = Vec::with_capacity(list.len());
        for element in elements {
            self.bind_loop_variables(loop_macro, outer_local_count, element, true);
            let key = self.eval(&loop_macro.body)?;
            self.run.charge(LIST_COST + 2)?;
            self.run.allocate(size_of::<Value<'_>>())?;
            keys.push(key);
        }
        self.run.charge(3)?;
        sort_list_by_keys(&mut self.run, list, keys)
    }
}
