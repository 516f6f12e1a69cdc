//! Generates the messages of `proto/etcd.proto`, and the tables from which `api::json` makes their JSON form.

use std::path::Path;

use heck::{ToShoutySnakeCase, ToSnakeCase, ToUpperCamelCase};
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    prost_build::Config::new().bytes(["."]).compile_fds(protox::compile(["etcd.proto"], ["proto"])?)?;

    // Parsed but not compiled, which would give every field a `json_name` in camel case. etcd's JSON has few of those.
    let file = protox::file::File::open("etcd.proto", Path::new("proto/etcd.proto"))?;
    let file = file.file_descriptor_proto();
    let messages = file.message_type.iter().map(|message| message_json(message, &file.enum_type));
    let code: String = messages.chain(file.enum_type.iter().map(enum_json)).collect();
    Ok(std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("etcd_json.rs"), code)?)
}

fn message_json(message: &DescriptorProto, enums: &[EnumDescriptorProto]) -> String {
    let (mut fields, mut members) = (String::new(), String::new());
    for field in &message.field {
        let json_name = field.json_name.as_deref().unwrap_or(field.name());
        match field.oneof_index {
            None => fields += &format!("r#{} {json_name:?} {}; ", field.name(), form(field, enums)),
            Some(_) => members += &format!("{} {json_name:?}; ", field.name().to_upper_camel_case()),
        }
    }
    let oneofs = message.oneof_decl.iter().map(|oneof| {
        let (module, name) = (message.name().to_snake_case(), oneof.name());
        format!("{name} {module}::{} {{ {members}}}", name.to_upper_camel_case())
    });
    format!("json::message!({} {{ {fields}}} {});\n", message.name(), oneofs.collect::<String>())
}

/// The Rust type of an enum's field is an integer, so its JSON form must be named.
fn form(field: &FieldDescriptorProto, enums: &[EnumDescriptorProto]) -> String {
    match field.type_name() {
        name if !enums.iter().any(|e| e.name() == name) => "json::Plain".into(),
        name if field.label() == Label::Repeated => format!("json::Enumerations::<{name}>::default()"),
        name => format!("json::Enumeration::<{name}>::default()"),
    }
}

fn enum_json(enumeration: &EnumDescriptorProto) -> String {
    let name = enumeration.name();
    let prefix = name.to_shouty_snake_case() + "_";
    let values: Vec<_> = enumeration
        .value
        .iter()
        .map(|v| (v.name().trim_start_matches(prefix.as_str()), v.number()))
        .collect();
    format!(
        "impl json::EnumNames for {name} {{ const NAMES: &'static [(&'static str, i32)] = &{values:?}; }}\n"
    )
}
