//! Macros that go through a list or a map.
//!
//! Upstream runs them as loops over an accumulator and charges for reading it, so the
//! figures here follow that loop.

use std::collections::BTreeMap;

use super::{Evaluated, Evaluator, insert};
use crate::estimate::LIST;
use crate::functions::sort_by;
use crate::program::{Fold, FoldKind};
use crate::run::Fault;
use crate::value::{List, Map, Value};

type Elements<'a> = Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + 'a>;

impl<'a> Evaluator<'a, '_> {
    pub(super) fn fold(&mut self, fold: &'a Fold) -> Evaluated<'a> {
        let range = self.eval(&fold.range)?;
        let is_list = matches!(range, Value::List(_));
        let elements: Elements<'a> =
            match &range {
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
        let outer = self.locals.len();
        let result = match fold.kind {
            FoldKind::All => self.quantify(fold, elements, is_list, false),
            FoldKind::Exists => self.quantify(fold, elements, is_list, true),
            FoldKind::ExistsOne => self.exists_one(fold, elements, is_list),
            FoldKind::Map | FoldKind::Filter => self.build_list(fold, elements, is_list),
            FoldKind::TransformMap | FoldKind::TransformMapEntry => {
                self.build_map(fold, elements, is_list)
            }
            FoldKind::SortBy => match &range {
                Value::List(list) => self.sort(fold, list, elements),
                _ => Err(Fault::NoSuchOverload),
            },
        };
        self.locals.truncate(outer);
        result
    }

    /// Makes an element the value of the macro's variables, and returns the one that stands
    /// for the element.
    fn bind(
        &mut self,
        fold: &Fold,
        outer: usize,
        (key, value): (Value<'a>, Value<'a>),
        is_list: bool,
    ) -> Value<'a> {
        self.locals.truncate(outer);
        if fold.pairs {
            self.locals.extend([key.clone(), value]);
            return key;
        }
        let element = if is_list { value } else { key };
        self.locals.push(element.clone());
        element
    }

    fn passes(&mut self, fold: &'a Fold) -> Result<bool, Fault> {
        let Some(filter) = &fold.filter else { return Ok(true) };
        match self.eval(filter)? {
            Value::Bool(value) => Ok(value),
            _ => Err(Fault::NoSuchOverload),
        }
    }

    /// `exists` if `decisive` is true, `all` if it is false.
    fn quantify(
        &mut self,
        fold: &'a Fold,
        elements: Elements<'a>,
        is_list: bool,
        decisive: bool,
    ) -> Evaluated<'a> {
        let outer = self.locals.len();
        let condition = if decisive { 3 } else { 2 };
        let mut fault = None;
        let mut decided = false;
        for element in elements {
            self.run.charge(condition)?;
            if decided {
                break;
            }
            self.run.charge(1)?;
            self.bind(fold, outer, element, is_list);
            match self.eval(&fold.body) {
                Ok(Value::Bool(value)) => decided = value == decisive,
                Ok(_) => fault = fault.or(Some(Fault::NoSuchOverload)),
                Err(limit) if limit.is_limit() => return Err(limit),
                Err(err) => fault = fault.or(Some(err)),
            }
        }
        self.run.charge(1)?;
        match fault {
            Some(fault) if !decided => Err(fault),
            _ => Ok(Value::Bool(decided == decisive)),
        }
    }

    fn exists_one(
        &mut self,
        fold: &'a Fold,
        elements: Elements<'a>,
        is_list: bool,
    ) -> Evaluated<'a> {
        let outer = self.locals.len();
        let mut count = 0;
        for element in elements {
            self.bind(fold, outer, element, is_list);
            match self.eval(&fold.body)? {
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
        fold: &'a Fold,
        elements: Elements<'a>,
        is_list: bool,
    ) -> Evaluated<'a> {
        let outer = self.locals.len();
        let mut items = Vec::new();
        for element in elements {
            let element = self.bind(fold, outer, element, is_list);
            if !self.passes(fold)? {
                continue;
            }
            let item = if fold.kind == FoldKind::Filter {
                match self.eval(&fold.body)? {
                    Value::Bool(true) => self.run.charge(1)?,
                    Value::Bool(false) => continue,
                    _ => return Err(Fault::NoSuchOverload),
                }
                element
            } else {
                self.eval(&fold.body)?
            };
            self.run.charge(LIST + 2)?;
            self.run.allocate(size_of::<Value<'_>>())?;
            items.push(item);
        }
        self.run.charge(1)?;
        Ok(Value::List(List::new(items)))
    }

    fn build_map(
        &mut self,
        fold: &'a Fold,
        elements: Elements<'a>,
        is_list: bool,
    ) -> Evaluated<'a> {
        let outer = self.locals.len();
        let mut map = BTreeMap::new();
        for element in elements {
            let key = self.bind(fold, outer, element, is_list);
            if !self.passes(fold)? {
                continue;
            }
            let value = self.eval(&fold.body)?;
            self.run.allocate(100)?;
            if fold.kind == FoldKind::TransformMap {
                self.run.charge(3)?;
                insert(&mut self.run, &mut map, &key, value)?;
                continue;
            }
            self.run.charge(2)?;
            let Value::Map(entries) = value else { return Err(Fault::NoSuchOverload) };
            self.run.allocate(entries.size() * 100)?;
            for (key, value) in entries.entries() {
                insert(&mut self.run, &mut map, &key, value)?;
            }
        }
        self.run.charge(1)?;
        Ok(Value::Map(Map::new(map)))
    }

    fn sort(&mut self, fold: &'a Fold, list: &List<'a>, elements: Elements<'a>) -> Evaluated<'a> {
        let outer = self.locals.len();
        let mut keys = Vec::with_capacity(list.len());
        for element in elements {
            self.bind(fold, outer, element, true);
            let key = self.eval(&fold.body)?;
            self.run.charge(LIST + 2)?;
            self.run.allocate(size_of::<Value<'_>>())?;
            keys.push(key);
        }
        self.run.charge(3)?;
        sort_by(&mut self.run, list, keys)
    }
}
