//! The fields of the gRPC inference services' requests, from their descriptors, and the shapes to which they grow.

use prost::Message;
use prost::encoding::bytes;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use super::{Field, json_fields};
use crate::request::limits::max_values;
use crate::tests::TestGateway;
use crate::tests::routes::{frame, grpc_sample};

pub(super) async fn list(gateway: &TestGateway) -> Vec<Field> {
    let files = FileDescriptorSet::decode(helixflow_proto::DESCRIPTORS).unwrap();
    let mut fields = Vec::new();
    for (route, method) in gateway.grpc_routes().await {
        if route.contains("InferenceService/") {
            fields.extend(paths(&files, method.input_type()).into_iter().map(|path| field(&route, path)));
        }
    }

    fields
}

fn find<'a>(files: &'a FileDescriptorSet, name: &str) -> &'a DescriptorProto {
    let (scope, own) = name.rsplit_once('.').unwrap();
    let in_package =
        files.file.iter().filter(|file| file.package() == &scope[1..]).flat_map(|file| &file.message_type);
    let found = in_package.into_iter().find(|message| message.name() == own);
    found.unwrap_or_else(|| {
        find(files, scope).nested_type.iter().find(|message| message.name() == own).unwrap()
    })
}

/// Returns the fields of a message that can grow, each after those around it.
fn paths(files: &FileDescriptorSet, message: &str) -> Vec<Vec<FieldDescriptorProto>> {
    let mut all = Vec::new();
    for field in &find(files, message).field {
        if field.label() == Label::Repeated || matches!(field.r#type(), Type::String | Type::Bytes) {
            all.push(vec![field.clone()]);
        }
        if field.r#type() == Type::Message {
            all.extend(
                paths(files, field.type_name()).into_iter().map(|path| [vec![field.clone()], path].concat()),
            );
        }
    }

    all
}

fn encode(field: &FieldDescriptorProto, value: &Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(field.number().unsigned_abs(), value, &mut encoded);
    encoded
}

/// Returns an encoded field of about this size, and the name of its shape.
fn grow(field: &FieldDescriptorProto, size: usize, choice: usize) -> (Vec<u8>, String) {
    let is_text = matches!(field.r#type(), Type::String | Type::Bytes);
    if !is_text && field.r#type() != Type::Message {
        return (encode(field, &vec![1; size / 8 * 8]), "packed numbers".to_owned());
    }
    if is_text && (field.label() != Label::Repeated || choice.is_multiple_of(3)) {
        let (json, shape) = json_fields::grow(size, choice / 3, "0");
        return (encode(field, &json.into_bytes()), shape);
    }

    let empty = encode(field, &Vec::new());
    let count = if choice.is_multiple_of(2) { max_values(size) - 1000 } else { size / empty.len() };
    let mut encoded = empty.repeat(count.min(size / empty.len()));

    // An unknown field makes up the size.
    bytes::encode(9999, &vec![0_u8; size - encoded.len()], &mut encoded);
    (encoded, format!("{count} empty items"))
}

/// The decoder merges a field into the valid request before it.
fn field(route: &str, fields: Vec<FieldDescriptorProto>) -> Field {
    let path = Vec::from_iter(fields.iter().map(FieldDescriptorProto::name)).join(".");
    let valid = grpc_sample(route, "m");
    let grow = move |size, choice| {
        let (last, outer) = fields.split_last().unwrap();
        let (grown, shape) = grow(last, size, choice);
        let grown = outer.iter().rev().fold(grown, |inner, field| encode(field, &inner));
        (frame(false, &[&valid[..], &grown].concat()), shape)
    };
    Field { route: route.to_owned(), path, is_free_form: false, grow: Box::new(grow) }
}
