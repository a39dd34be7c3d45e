//! The reference of the gRPC API, from the descriptors and comments of the `.proto` files.

use prost_reflect::{
    DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, ServiceDescriptor,
};

use super::{prose, table};

const INTRODUCTION: &str = "\
# gRPC API

The package `quorate.v1`, from its [.proto files](../../proto/proto/quorate/v1). See also the
[gRPC guide](../guide/grpc.md), the [error reasons](errors.md) and the [limits](limits.md).

";

/// Returns the page as Markdown.
pub fn page() -> String {
    let pool = DescriptorPool::decode(quorate_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut text = format!("{INTRODUCTION}## Services\n\n");
    text.extend(pool.services().map(|it| service(&it)));
    text += "## Messages\n\n";
    let messages = pool.all_messages().filter(|it| !it.is_map_entry());
    text.extend(messages.map(|it| message(&it)));
    text += "## Enums\n\n";
    for item in pool.all_enums() {
        let file = item.parent_file();
        text += &heading(item.full_name(), &comment(&file, item.path()));
        let rows = item.values().map(|value| {
            let name = format!("`{}`", value.name());
            [name, value.number().to_string(), comment(&file, value.path())]
        });
        text += &table(["value", "number", "meaning"], rows);
    }
    text
}

fn service(service: &ServiceDescriptor) -> String {
    let file = service.parent_file();
    let payload = |message: MessageDescriptor, is_stream: bool| {
        let prefix = if is_stream { "stream of " } else { "" };
        format!("{prefix}{}", link(message.full_name()))
    };
    let rows = service.methods().map(|method| {
        [
            format!("`{}`", method.name()),
            payload(method.input(), method.is_client_streaming()),
            payload(method.output(), method.is_server_streaming()),
            comment(&file, method.path()),
        ]
    });
    let calls = table(["call", "request", "response", "purpose"], rows);
    heading(service.full_name(), &comment(&file, service.path())) + &calls
}

fn message(message: &MessageDescriptor) -> String {
    let file = message.parent_file();
    let mut text = heading(message.full_name(), &comment(&file, message.path()));
    let rows = message.fields().map(|field| {
        [
            format!("`{}`", field.name()),
            field.number().to_string(),
            field_type(&field),
            comment(&file, field.path()),
        ]
    });
    text += &table(["field", "number", "type", "meaning"], rows);
    if message.fields().next().is_none() {
        text += "No fields.\n\n";
    }
    for oneof in message.oneofs() {
        let about = comment(&file, oneof.path());
        if !about.is_empty() {
            text += &format!("Oneof `{}`: {about}\n\n", oneof.name());
        }
    }
    text
}

fn field_type(field: &FieldDescriptor) -> String {
    let name = match field.kind() {
        Kind::Message(entry) if entry.is_map_entry() => {
            let key = field_type(&entry.map_entry_key_field());
            let value = field_type(&entry.map_entry_value_field());
            format!("map from {key} to {value}")
        }
        Kind::Message(message) => link(message.full_name()),
        Kind::Enum(item) => link(item.full_name()),
        scalar => format!("{scalar:?}"),
    };
    if field.is_list() {
        format!("repeated {name}")
    } else if field.field_descriptor_proto().proto3_optional() {
        format!("optional {name}")
    } else if let Some(oneof) = field.containing_oneof() {
        format!("{name}, in oneof `{}`", oneof.name())
    } else {
        name
    }
}

/// Returns the comments before and after the item at `path` in a file's descriptor.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let source = file.file_descriptor_proto().source_code_info.as_ref();
    let location = source.unwrap().location.iter().find(|it| it.path == path);
    let comments = location.map(|it| [it.leading_comments(), it.trailing_comments()].join(" "));
    prose(&comments.unwrap_or_default())
}

fn short_name(full_name: &str) -> &str {
    full_name.trim_start_matches("quorate.v1.")
}

fn heading(full_name: &str, comment: &str) -> String {
    let text = format!("### {}\n\n{comment}", short_name(full_name));
    format!("{}\n\n", text.trim_end())
}

fn link(full_name: &str) -> String {
    let name = short_name(full_name);
    format!("[{name}](#{})", name.to_lowercase().replace('.', ""))
}
