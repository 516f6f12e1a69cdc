//! The values by which a field selector can select an object, packed into one allocation. An Event has eleven of them,
//! and a large cluster has most of a million Events.

use std::cell::RefCell;
use std::sync::Arc;

/// Ends each value. No text in UTF-8 contains this byte.
const END: u8 = 0xff;

type Paths = Arc<Vec<&'static str>>;

/// The selectable fields of one object, such as `spec.nodeName`, with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelectableFields {
    /// Shared by the objects of a resource; `None` if it has no such fields.
    paths: Option<Paths>,
    values: Box<[u8]>,
}

impl SelectableFields {
    pub fn new(fields: &[(&'static str, String)]) -> SelectableFields {
        let mut values = Vec::with_capacity(fields.iter().map(|(_, value)| value.len() + 1).sum());
        for (_, value) in fields {
            values.extend_from_slice(value.as_bytes());
            values.push(END);
        }

        let paths = (!fields.is_empty()).then(|| shared_paths(fields));
        SelectableFields { paths, values: values.into() }
    }

    pub fn get(&self, path: &str) -> Option<&str> {
        let position = self.paths.as_ref()?.iter().position(|known| *known == path)?;
        std::str::from_utf8(self.values.split(|byte| *byte == END).nth(position)?).ok()
    }
}

/// Returns this thread's list of the fields' paths. There are few lists, since each resource always has the same fields.
fn shared_paths(fields: &[(&'static str, String)]) -> Paths {
    thread_local!(static LISTS: RefCell<Vec<Paths>> = const { RefCell::new(Vec::new()) });

    let paths = || fields.iter().map(|(path, _)| *path);
    LISTS.with_borrow_mut(|lists| {
        if let Some(known) =
            lists.iter().find(|list| list.len() == fields.len() && list.iter().copied().eq(paths()))
        {
            return known.clone();
        }
        let list = Arc::new(paths().collect::<Vec<_>>());
        lists.push(list.clone());
        list
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_comes_back_whatever_it_contains() {
        let given = [("a", ""), ("b", "x\0y\u{ff}"), ("c", ""), ("d", "last")];
        let fields = SelectableFields::new(&given.map(|(path, value)| (path, value.to_owned())));

        for (path, value) in given {
            assert_eq!(fields.get(path), Some(value));
        }
        assert_eq!(fields.get("e"), None);
        assert_eq!(SelectableFields::new(&[]), SelectableFields::default());
    }
}
