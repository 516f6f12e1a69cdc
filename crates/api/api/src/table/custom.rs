//! Columns of custom resources: `additionalPrinterColumns` of a version.

use apimachinery::codec::projection::Projection;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::json_path::JsonPath;
use super::{between, instant, name};
use crate::value::Read;

/// The table format of one version of a custom resource.
#[derive(Clone, Debug)]
pub struct CustomTable {
    /// TableColumnDefinitions, ready to be sent.
    pub columns: Vec<Value>,
    /// The members that a row is made from.
    pub projection: Projection,
    paths: Vec<(String, Option<JsonPath>)>,
}

impl CustomTable {
    /// From one element of `spec.versions` of a CustomResourceDefinition.
    pub fn new(version: &Value) -> CustomTable {
        let mut columns = vec![
            json!({"name": "Name", "type": "string", "format": "name", "description": "Name within its namespace", "priority": 0}),
        ];
        let mut paths = vec![];
        let additional = version.list("additionalPrinterColumns");
        for column in additional {
            let description = match column.text("description") {
                "" => format!(
                    "Custom resource definition column (in JSONPath format): {}",
                    column.text("jsonPath")
                ),
                given => given.to_owned(),
            };
            columns.push(json!({
                "name": column.text("name"),
                "type": column.text("type"),
                "format": column.text("format"),
                "description": description,
                "priority": column.int("priority"),
            }));
            paths.push((column.text("type").to_owned(), JsonPath::parse(column.text("jsonPath"))));
        }
        if additional.is_empty() {
            columns.push(json!({"name": "Age", "type": "date", "format": "", "description": "When it was created", "priority": 0}));
            paths.push(("date".to_owned(), JsonPath::parse(".metadata.creationTimestamp")));
        }

        let read = paths.iter().filter_map(|(_, path)| path.as_ref()).map(JsonPath::leading_names);
        let projection = Projection::of_names(read.chain([vec!["metadata", "name"]]));
        CustomTable { columns, projection, paths }
    }

    pub fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mut cells = vec![name(object)];
        for (kind, path) in &self.paths {
            let found = path.as_ref().and_then(|p| p.find(object).into_iter().next());
            cells.push(found.map_or(Value::Null, |value| cell(kind, value, now)));
        }
        cells
    }
}

fn cell(kind: &str, value: &Value, now: Timestamp) -> Value {
    match kind {
        "integer" => match value.as_i64().or_else(|| value.as_f64().map(|f| f as i64)) {
            Some(n) => n.into(),
            None => Value::Null,
        },
        "number" => value.as_f64().map_or(Value::Null, |_| value.clone()),
        "boolean" => value.as_bool().map_or(Value::Null, Value::from),
        "date" => match (value.as_str(), instant(value)) {
            (_, Some(then)) => between(then, now).into(),
            (Some(_), None) => "<invalid>".into(),
            (None, None) => Value::Null,
        },
        _ => match value {
            Value::String(_) => value.clone(),
            other => other.to_string().into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_the_same_from_its_projection_whatever_the_path() {
        let object = json!({"metadata": {"name": "a", "labels": {"x.y/z": "1"}}, "spec": {"list": [{"n": 1}, {"n": 2}]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        for path in [
            ".status.conditions[?(@.type=='Ready')].status",
            ".metadata.labels.x\\.y/z",
            ".spec.list[-1].n",
            ".spec.*",
            "..n",
            ".",
        ] {
            let table = CustomTable::new(
                &json!({"additionalPrinterColumns": [{"type": "string", "jsonPath": path}]}),
            );
            let projected =
                serde_json::from_slice(&table.projection.apply(object.to_string().as_bytes())).unwrap();

            let row = table.row(&projected, Timestamp::UNIX_EPOCH);
            assert!(row[1].is_string(), "{path}");
            assert_eq!(row, table.row(&object, Timestamp::UNIX_EPOCH), "{path}");
        }
    }

    #[test]
    fn prints_custom_columns() {
        let now: Timestamp = "2026-01-01T01:00:00Z".parse().unwrap();
        let table = CustomTable::new(&json!({"additionalPrinterColumns": [
            {"name": "Replicas", "type": "integer", "jsonPath": ".spec.replicas"},
            {"name": "Spec", "type": "string", "jsonPath": ".spec", "priority": 1},
            {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
            {"name": "None", "type": "string", "jsonPath": ".x"}]}));
        let object = json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 2}});
        assert_eq!(
            table.row(&object, now),
            [json!("a"), json!(2), json!("{\"replicas\":2}"), json!("60m"), Value::Null]
        );
        assert_eq!(table.columns[2]["priority"], 1);
        assert_eq!(CustomTable::new(&json!({})).row(&object, now), [json!("a"), json!("60m")]);
    }
}
