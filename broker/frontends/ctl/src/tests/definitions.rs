//! Every command's arguments and columns fit its types.

use schemars::generate::SchemaSettings;
use serde_json::Value;
use warren_api::ReplyShape;

use crate::arguments::field_name;
use crate::command::{Definition, VhostUse};
use crate::commands;

/// The field names of all arguments, also of those of subcommands.
fn argument_names(line: &clap::Command) -> Vec<String> {
    let mut names: Vec<String> = line.get_arguments().map(field_name).collect();
    for step in line.get_subcommands() {
        names.push("step".to_owned());
        names.extend(argument_names(step));
    }
    names
}

#[test]
fn each_argument_is_a_field_and_each_required_field_has_an_argument() {
    let mut faults = Vec::new();
    for command in commands::all() {
        let name = command.name();
        let definition = &command.definition;
        let form = (definition.form)();
        let mut arguments = argument_names(&definition.line);

        for ignored in &definition.ignored {
            if !arguments.contains(ignored) {
                faults.push(format!("{name} ignores {ignored}, which is no argument"));
            }
        }
        arguments.retain(|argument| !definition.ignored.contains(argument));
        for argument in &arguments {
            if form.field(argument).is_none() {
                faults.push(format!("{name}: the argument {argument} is no field"));
            }
        }

        if definition.vhost == VhostUse::Always {
            arguments.push("vhost".to_owned());
        }
        for field in &form.fields {
            if field.is_required && !arguments.contains(&field.name) {
                faults.push(format!("{name}: the field {} has no argument", field.name));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

/// The fields of the rows that the command prints. `None` if their schema is open.
fn row_fields(definition: &Definition) -> Option<Vec<String>> {
    let mut settings = SchemaSettings::draft2020_12();
    settings.inline_subschemas = true;
    let schema: Value = match (definition.reply_shape)(&mut settings.into_generator()) {
        ReplyShape::Document(schema) | ReplyShape::Rows(schema) => schema.to_value(),
        ReplyShape::Done | ReplyShape::Written | ReplyShape::Removal => return None,
    };
    let row = schema.pointer("/properties/items/items").unwrap_or(&schema);
    if row["additionalProperties"] == true {
        return None;
    }
    Some(row["properties"].as_object()?.keys().cloned().collect())
}

#[test]
fn each_column_is_a_field_of_the_rows() {
    let mut faults = Vec::new();
    for command in commands::all() {
        let name = command.name();
        let definition = &command.definition;
        let offered = definition.all_columns.map(|all| all());
        let fields = row_fields(definition);

        for column in &definition.plan.columns.names {
            if offered.as_ref().is_some_and(|all| !all.contains(column)) {
                faults.push(format!("{name}: {column} is a default but not offered"));
            }
            if fields.as_ref().is_some_and(|all| !all.contains(column)) {
                faults.push(format!("{name}: {column} is no field"));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}
