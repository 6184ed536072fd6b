//! The keys by which a message is routed: that of its envelope, and those of its headers `CC` and `BCC`.

use amqp::{Exception, MethodId, Properties, PropertiesBuilder, RawTable, RawValue, ReplyCode, TableWriter};

/// Exchange and routing key of an envelope. Both are empty if the envelope is malformed.
pub fn split_envelope(envelope: &[u8]) -> (&str, &str) {
    let split = || {
        let (&length, rest) = envelope.split_first()?;
        let (exchange, rest) = rest.split_at_checked(length.into())?;
        Some((std::str::from_utf8(exchange).ok()?, std::str::from_utf8(rest.get(1..)?).ok()?))
    };
    split().unwrap_or_default()
}

/// Adds the routing keys of a `CC` or `BCC` header. Returns whether there is such a header.
pub fn sender_selected<'a>(headers: RawTable<'a>, name: &str, keys: &mut Vec<&'a str>) -> Result<bool, Exception> {
    match headers.get(name) {
        None => Ok(false),
        Some(RawValue::Array(items)) => {
            keys.extend(items.iter().filter_map(|item| item.as_str()));
            Ok(true)
        }
        Some(other) => {
            let kind = topology::type_name(&other.to_value());
            let text = format!("invalid message: {{unacceptable_type_in_header,\"{name}\",{kind}}}");
            Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH))
        }
    }
}

/// Removes the `BCC` header, which consumers must not see.
pub fn without_bcc(properties: Properties<'_>) -> Vec<u8> {
    let mut writer = TableWriter::new();
    writer.copy_without(properties.headers().unwrap_or_default(), &["BCC"]);
    PropertiesBuilder::from(properties).set_headers_raw(&writer.finish()).build()
}
