//! A node's settings as Erlang terms, one on each line: scripts search the output of
//! `rabbitmqctl environment` for them.

use serde_json::Value;

use super::format::term;

/// Formats the output of `environment`. `row` has one object of settings for each application.
pub(super) fn environment(row: &Value, banner: bool) -> String {
    let applications = row.as_object().into_iter().flatten();
    let texts = applications.map(|(name, settings)| {
        let settings = settings.as_object().into_iter().flatten();
        let pairs: Vec<String> = settings
            .map(|(name, value)| format!("{{{name},{}}}", setting(name, value)))
            .collect();
        format!("{{{name},\n     [{}]}}", pairs.join(",\n      "))
    });
    let banner = if banner {
        "Application environment ...\n"
    } else {
        ""
    };
    format!("{banner}[{}]\n", texts.collect::<Vec<_>>().join(",\n "))
}

pub(super) fn setting(name: &str, value: &Value) -> String {
    match value {
        // RabbitMQ prints these values as atoms, without quotes.
        Value::String(text) if text == "infinity" || name == "cluster_partition_handling" => {
            text.clone()
        }
        Value::Array(listeners) if name.ends_with("_listeners") => {
            let listener = |pair: &Value| match (pair.get(0), pair.get(1)) {
                (Some(host), Some(port)) => format!("{{{host},{port}}}"),
                _ => term(pair),
            };
            format!(
                "[{}]",
                listeners.iter().map(listener).collect::<Vec<_>>().join(",")
            )
        }
        _ => term(value),
    }
}
