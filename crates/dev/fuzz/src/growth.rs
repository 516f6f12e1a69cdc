//! Inputs that make more of themselves. Mutation rarely finds them, so each byte here chooses a step that deepens or
//! doubles what the steps before it made.

use apimachinery::codec::{self, MediaType};
use apimachinery::limits::{BYTES_MAX, DEPTH_MAX, Extent};
use apimachinery::schema::Schema;
use apimachinery::{defaults, patch};
use expression::{CALL_COST_MAX, Environment, Program, Variables};
use serde_json::{Value, json};

const STEPS_MAX: usize = 40;

/// The first byte chooses what to grow.
pub fn run(bytes: &[u8]) -> Result<String, String> {
    let Some((which, steps)) = bytes.split_first() else { return Ok(String::new()) };
    let steps = &steps[..steps.len().min(STEPS_MAX)];
    let Some(value) = [patched, aliased, defaulted, evaluated][usize::from(which % 4)](steps) else {
        return Ok("refused".to_owned());
    };
    // Results on their way to the check before the store may be somewhat beyond the limits.
    match Extent::of(&value) {
        extent if extent.depth > DEPTH_MAX + 10 || extent.bytes > 8 * BYTES_MAX => Err(format!("{extent:?}")),
        extent => Ok(format!("depth {}, {} bits of size", extent.depth, extent.bytes.ilog2())),
    }
}

fn text() -> String {
    "x".repeat(50_000)
}

fn patched(steps: &[u8]) -> Option<Value> {
    let nest = (1..40).fold(json!([]), |inner, _| json!([inner]));
    let operations = steps.iter().flat_map(|step| {
        let place = format!("/b{}/-", "/0".repeat(usize::from(step / 2 % 40)));
        let again = (step % 2 == 0).then(|| json!({"op": "copy", "from": "/a", "path": place}));
        let sink = [
            json!({"op": "move", "from": "/a", "path": place}),
            json!({"op": "move", "from": "/b", "path": "/a"}),
        ];
        [json!({"op": "add", "path": "/b", "value": nest})].into_iter().chain(again).chain(sink)
    });
    patch::json_patch(&json!({"a": text()}), operations.collect::<Value>().to_string().as_bytes()).ok()
}

fn aliased(steps: &[u8]) -> Option<Value> {
    let mut document = format!("a0: &a0 {{k: {}}}\n", text());
    for (i, step) in steps.iter().enumerate() {
        let form =
            ["{k: [@, @]}", "{k: [[[[[[[[@]]]]]]]]}", "{a: {<<: @}, b: {<<: @}}"][usize::from(step % 3)];
        document += &format!("a{0}: &a{0} {1}\n", i + 1, form.replace('@', &format!("*a{i}")));
    }
    codec::decode_any(document.as_bytes(), MediaType::Yaml).ok()
}

fn defaulted(steps: &[u8]) -> Option<Value> {
    let leaf = json!({"type": "object", "properties": {"k": {"type": "string", "default": text()}}});
    // A definition has three levels for each step.
    let schema = steps.iter().take(DEPTH_MAX / 4).fold(leaf, |inner, step| {
        let list =
            json!({"type": "array", "default": vec![json!({}); usize::from(step % 8)], "items": inner});
        json!({"type": "object", "properties": {"k": list}})
    });
    let mut value = json!({});
    defaults::apply(&mut value, &Schema::custom(&schema));
    Some(value)
}

fn evaluated(steps: &[u8]) -> Option<Value> {
    let forms = [
        "[v, v]",
        "{'a': v, 'b': v}",
        "[[[[[[[[v]]]]]]]]",
        "dyn(v) + dyn(v)",
        "optional.of(v).optMap(w, [w, w])",
    ];
    let steps = steps.iter().map(|step| format!(".map(v, {})", forms[usize::from(*step) % forms.len()]));
    let source = format!("['{}']{}", text(), steps.collect::<String>());
    let program = Program::compile(&source, &Environment::default()).ok()?;
    program.evaluate(&Variables::default(), CALL_COST_MAX).value.and_then(|value| value.to_json()).ok()
}
