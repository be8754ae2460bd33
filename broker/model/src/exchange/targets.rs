//! A set of targets, with the number of bindings to each of them.

use std::sync::Arc;

use imbl::OrdMap;

use super::Target;

/// The most targets that are stored in an array. Larger sets are stored in a tree, so that a change
/// does not copy everything.
const ARRAY_LEN_MAX: usize = 16;

/// A set of binding targets. Most sets have one target or a few, and are stored in an array of
/// exactly that size. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct Targets(Representation);

/// The two representations of a set of targets.
#[derive(Clone, Debug)]
enum Representation {
    /// A small set: each target with its number of bindings, sorted by target.
    Few(Arc<[(Target, u32)]>),
    /// A large set: the number of bindings by target.
    Many(OrdMap<Target, u32>),
}

impl Default for Representation {
    fn default() -> Self {
        Self::Few(Arc::new([]))
    }
}

impl Targets {
    /// Whether the set has no targets.
    pub fn is_empty(&self) -> bool {
        match &self.0 {
            Representation::Few(few) => few.is_empty(),
            Representation::Many(many) => many.is_empty(),
        }
    }

    /// Adds a binding to `target`.
    pub fn add(&mut self, target: &Target) {
        match &mut self.0 {
            Representation::Few(few) => {
                let mut entries = few.to_vec();
                match entries.binary_search_by(|(existing, _)| existing.cmp(target)) {
                    Ok(index) => {
                        let (_, bindings) = &mut entries[index];
                        *bindings += 1;
                    }
                    Err(index) => entries.insert(index, (target.clone(), 1)),
                }

                self.0 = if entries.len() > ARRAY_LEN_MAX {
                    Representation::Many(entries.into_iter().collect())
                } else {
                    Representation::Few(entries.into())
                };
            }
            Representation::Many(many) => *many.entry(target.clone()).or_insert(0) += 1,
        }
    }

    /// Removes a binding to `target`. The target is removed with its last binding.
    pub fn remove(&mut self, target: &Target) {
        match &mut self.0 {
            Representation::Few(few) => {
                let Ok(index) = few.binary_search_by(|(existing, _)| existing.cmp(target)) else {
                    return;
                };
                let mut entries = few.to_vec();
                let (_, bindings) = &mut entries[index];
                if *bindings > 1 {
                    *bindings -= 1;
                } else {
                    entries.remove(index);
                }
                self.0 = Representation::Few(entries.into());
            }
            Representation::Many(many) => {
                let Some(bindings) = many.get_mut(target) else {
                    return;
                };
                if *bindings > 1 {
                    *bindings -= 1;
                    return;
                }

                many.remove(target);
                // Go back to an array only at half of its limit, so that small changes do not
                // convert the set back and forth.
                if many.len() <= ARRAY_LEN_MAX / 2 {
                    let entries = many
                        .iter()
                        .map(|(target, bindings)| (target.clone(), *bindings));
                    self.0 = Representation::Few(entries.collect());
                }
            }
        }
    }

    /// Appends every target to `out` once, however many bindings lead to it.
    pub fn append_to(&self, out: &mut Vec<Target>) {
        match &self.0 {
            Representation::Few(few) => out.extend(few.iter().map(|(target, _)| target.clone())),
            Representation::Many(many) => out.extend(many.keys().cloned()),
        }
    }
}
