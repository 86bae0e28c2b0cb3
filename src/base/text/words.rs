//! Lines of words with Redis's quoting, in configuration files and in the first line of scripts.

pub use shoal_protocol::resp::words as split;

/// A word, quoted if necessary. Invalid UTF-8 is written as hexadecimal escapes, so that the line is valid
/// text.
pub fn quote(word: &[u8]) -> String {
    let plain = |b: u8| b.is_ascii_graphic() && b != b'"' && b != b'\'' && b != b'\\';
    if let Ok(text) = std::str::from_utf8(word)
        && !word.is_empty()
        && !word.starts_with(b"#")
        && word.iter().all(|b| plain(*b) || *b >= 0x80)
    {
        return text.into();
    }
    let mut quoted = String::from('"');
    for chunk in word.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '"' | '\\' => quoted.extend(['\\', char]),
                '\n' => quoted.push_str("\\n"),
                '\r' => quoted.push_str("\\r"),
                '\t' => quoted.push_str("\\t"),
                _ if char.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", char as u32)),
                _ => quoted.push(char),
            }
        }
        chunk.invalid().iter().for_each(|byte| quoted.push_str(&format!("\\x{byte:02x}")));
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_come_back_as_they_were() {
        let words: [&[u8]; 8] = [
            b"plain",
            b"",
            b"#x",
            b"two words",
            b"\"'\\",
            b"a\n\r\t\x01",
            "snow \u{2603}".as_bytes(),
            b"~\xff\xfe*",
        ];
        let line = words.map(quote).join("  ");
        assert_eq!(split(line.as_bytes()).expect("balanced"), words);
        assert_eq!(quote(b"~\xff*"), "\"~\\xff*\"");
        assert_eq!(
            split(b" a 'it\\'s' \"\\x41\\a\""),
            Some(vec![b"a".to_vec(), b"it's".to_vec(), b"A\x07".to_vec()])
        );
        assert_eq!(split(b"a 'b"), None);
        assert_eq!(split(b"\"a\"b"), None);
    }
}
