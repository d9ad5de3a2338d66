//! The web UI has a sentence for each kind of event. Kinds reach it as strings, so the compiler cannot check that.

use crate::source::Source;

const KINDS: &str = "agent/core/src/state/events/";
const SENTENCES: &str = "agent/daemon/src/web/events.rs";

pub fn without_sentence(sources: &[Source]) -> Vec<String> {
    let sentences = sources.iter().find(|source| source.is(SENTENCES)).map_or("", |source| &source.text);
    let files = sources.iter().filter(|source| source.path.starts_with(KINDS));
    let bodies = files.filter_map(|source| source.text.split_once("fn kind(")?.1.split("\n    }").next());
    let mut kinds: Vec<_> = bodies.flat_map(|body| body.split('"').skip(1).step_by(2)).collect();
    if kinds.is_empty() {
        return vec![format!("{KINDS} has no kinds of events")];
    }
    kinds.retain(|kind| !sentences.contains(&format!("\"{kind}\" =>")));
    kinds.iter().map(|kind| format!("{SENTENCES} has no sentence for {kind}")).collect()
}

#[test]
fn a_kind_without_a_sentence_is_found() {
    let kinds = Source::new(format!("{KINDS}kind.rs"), r#"fn kind() { A => "joined", B => "left" }"#);
    let sentences = Source::new(SENTENCES, r#""joined" => text"#);
    assert_eq!(without_sentence(&[kinds, sentences]), [format!("{SENTENCES} has no sentence for left")]);
    assert_eq!(without_sentence(&[]).len(), 1);
}
