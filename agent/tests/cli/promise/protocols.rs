//! Compatibility of the messages between hosts and on the local socket (`proto/*.proto`).

use std::path::Path;

use protox::prost_reflect::{Cardinality, DescriptorPool, FieldDescriptor};

use super::{Interface, assert_compatible};

pub fn protocols() -> DescriptorPool {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
    let files = std::fs::read_dir(&folder).unwrap().map(|file| file.unwrap().path());
    let files = files.filter(|file| file.extension().is_some_and(|ending| ending == "proto"));
    let compiled = protox::compile(files, [&folder]).unwrap();
    DescriptorPool::from_file_descriptor_set(compiled).unwrap()
}

#[test]
fn released_protobuf_definitions_are_compatible() {
    let pool = protocols();
    let mut interface = Interface::new();
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let streamed = |is_stream| if is_stream { "stream of " } else { "" };
        let takes = format!("given {}{}", streamed(method.is_client_streaming()), method.input().full_name());
        let returns = format!("answered {}{}", streamed(method.is_server_streaming()), method.output().full_name());
        interface.insert(method.full_name().to_owned(), vec![takes, returns]);
    }
    for message in pool.all_messages() {
        interface.insert(message.full_name().to_owned(), vec!["message".to_owned()]);
        interface.extend(message.fields().map(|field| (field.full_name().to_owned(), facts(&field))));
    }
    for value in pool.all_enums().flat_map(|of| of.values().collect::<Vec<_>>()) {
        interface.insert(
            format!("{}.{}", value.parent_enum().full_name(), value.name()),
            vec![format!("number {}", value.number())],
        );
    }
    assert_compatible("protocols.txt", &interface);
}

fn facts(field: &FieldDescriptor) -> Vec<String> {
    let mut facts = vec![format!("number {}", field.number()), format!("{:?}", field.kind())];
    if field.cardinality() == Cardinality::Repeated {
        facts.push("repeated".to_owned());
    }
    match field.containing_oneof() {
        Some(oneof) if oneof.is_synthetic() => facts.push("optional".to_owned()),
        Some(oneof) => facts.push(format!("one of {}", oneof.name())),
        None => {}
    }
    facts
}
