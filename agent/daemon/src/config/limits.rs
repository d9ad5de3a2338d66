//! The limits on the lists, tables and strings of a configuration. They apply to every key, including future ones.

use blixard_model::limits::{CONFIG_ENTRIES, CONFIG_STRING, Excess, LABEL_KEY};
use toml::de::{DeTable, DeValue};

/// The table that has limits of its own. A starting agent tolerates it, so that an upgrade cannot lock a host out.
pub const LABELS_KEY: &str = "node.labels";

/// Checks a TOML document. Syntax errors are left to the caller.
pub fn check(text: &str) -> Result<(), Excess> {
    DeTable::parse(text).map_or(Ok(()), |document| check_table("", document.get_ref()))
}

fn check_table(path: &str, table: &DeTable<'_>) -> Result<(), Excess> {
    let name = if path.is_empty() { "the top level" } else { path };
    CONFIG_ENTRIES.check(name, table.len())?;
    for (key, value) in table {
        let key = key.get_ref();
        LABEL_KEY.check(format_args!("a key of {name}"), key.len())?;
        check_value(&if path.is_empty() { key.to_string() } else { format!("{path}.{key}") }, value.get_ref())?;
    }
    Ok(())
}

fn check_value(path: &str, value: &DeValue<'_>) -> Result<(), Excess> {
    match value {
        DeValue::String(text) => CONFIG_STRING.check(path, text.len()),
        DeValue::Array(list) => {
            CONFIG_ENTRIES.check(path, list.len())?;
            list.iter().try_for_each(|entry| check_value(path, entry.get_ref()))
        }
        DeValue::Table(table) if path != LABELS_KEY => check_table(path, table),
        _ => Ok(()),
    }
}
