//! Values that RabbitMQ's configuration files have encrypted: `encode` and `decode`, `encrypt_conf_value` and `decrypt_conf_value`.
//!
//! Base64 of 16 bytes of salt, 16 bytes of initialisation vector, and the text in AES with CBC and PKCS #7 padding. The key is made of the passphrase
//! with PBKDF2 (RFC 8018). The text is an Erlang term in its external format.
//!
//! This node's configuration takes no encrypted values; who moves from RabbitMQ gets at theirs with `decode`.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockModeDecrypt as _, BlockModeEncrypt as _, KeyIvInit as _};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use pbkdf2::pbkdf2_hmac;
use sha2::{Sha256, Sha512};

use super::arguments::CommandLine;
use super::eval::{Term, parse_literal};
use super::exit;
use super::outcome::Outcome;

/// Bytes of salt, and of the initialisation vector.
const SALT_BYTES: usize = 16;
/// Erlang's external term format: its version, and the tags of the terms that secrets are.
const VERSION: u8 = 131;
const SMALL_INTEGER: u8 = 97;
const INTEGER: u8 = 98;
const ATOM: u8 = 100;
const SMALL_ATOM_UTF8: u8 = 119;
const STRING: u8 = 107;
const BINARY: u8 = 109;
/// Most rounds of the key's derivation: some seconds of work.
const MAX_ITERATIONS: u32 = 10_000_000;
/// The ciphers by the names that RabbitMQ has for them, with the length of their keys in bytes.
const CIPHERS: [(&str, usize); 3] = [("aes_128_cbc", 16), ("aes_192_cbc", 24), ("aes_256_cbc", 32)];

/// How a value is encrypted.
struct Scheme {
    key_bytes: usize,
    derive: fn(&[u8], &[u8], u32, &mut [u8]),
    iterations: u32,
}

impl Scheme {
    /// As the options say it, else as RabbitMQ does by default.
    fn of(line: &CommandLine) -> Result<Self, &'static str> {
        let cipher = line.option("cipher").unwrap_or(CIPHERS[0].0);
        let cipher = CIPHERS.into_iter().find(|(name, _)| *name == cipher);
        let (_, key_bytes) = cipher.ok_or("The requested cipher is not supported")?;
        let derive = match line.option("hash").unwrap_or("sha256") {
            "sha256" => pbkdf2_hmac::<Sha256>,
            "sha512" => pbkdf2_hmac::<Sha512>,
            _ => return Err("The requested hash is not supported"),
        };
        let iterations = line.option("iterations").unwrap_or("1").parse().ok();
        let iterations = iterations.filter(|count| (1..=MAX_ITERATIONS).contains(count));
        let iterations =
            iterations.ok_or("The requested number of iterations is incorrect (must be a positive integer)")?;
        Ok(Self { key_bytes, derive, iterations })
    }

    fn key(&self, passphrase: &str, salt: &[u8]) -> Vec<u8> {
        let mut key = vec![0; self.key_bytes];
        (self.derive)(passphrase.as_bytes(), salt, self.iterations, &mut key);
        key
    }

    fn encrypt(&self, passphrase: &str, text: &[u8], random: [u8; 2 * SALT_BYTES]) -> String {
        let (salt, vector) = random.split_at(SALT_BYTES);
        let key = self.key(passphrase, salt);
        let encrypted = match key.len() {
            16 => cbc::Encryptor::<aes::Aes128>::new_from_slices(&key, vector)
                .map(|it| it.encrypt_padded_vec::<Pkcs7>(text)),
            24 => cbc::Encryptor::<aes::Aes192>::new_from_slices(&key, vector)
                .map(|it| it.encrypt_padded_vec::<Pkcs7>(text)),
            _ => cbc::Encryptor::<aes::Aes256>::new_from_slices(&key, vector)
                .map(|it| it.encrypt_padded_vec::<Pkcs7>(text)),
        };
        BASE64.encode([&random[..], &encrypted.expect("lengths of the cipher")].concat())
    }

    fn decrypt(&self, passphrase: &str, value: &str) -> Option<Vec<u8>> {
        let bytes = BASE64.decode(value).ok()?;
        let (salt, rest) = bytes.split_at_checked(SALT_BYTES)?;
        let (vector, text) = rest.split_at_checked(SALT_BYTES)?;
        let key = self.key(passphrase, salt);
        match key.len() {
            16 => cbc::Decryptor::<aes::Aes128>::new_from_slices(&key, vector)
                .ok()?
                .decrypt_padded_vec::<Pkcs7>(text)
                .ok(),
            24 => cbc::Decryptor::<aes::Aes192>::new_from_slices(&key, vector)
                .ok()?
                .decrypt_padded_vec::<Pkcs7>(text)
                .ok(),
            _ => cbc::Decryptor::<aes::Aes256>::new_from_slices(&key, vector)
                .ok()?
                .decrypt_padded_vec::<Pkcs7>(text)
                .ok(),
        }
    }
}

/// A term in the external format.
fn to_bytes(term: &Term) -> Option<Vec<u8>> {
    let with_length = |tag: u8, length: &[u8], text: &str| [&[VERSION, tag], length, text.as_bytes()].concat();
    Some(match term {
        Term::Integer(number) => match (u8::try_from(*number), i32::try_from(*number)) {
            (Ok(byte), _) => vec![VERSION, SMALL_INTEGER, byte],
            (_, Ok(number)) => [&[VERSION, INTEGER][..], &number.to_be_bytes()].concat(),
            _ => return None,
        },
        Term::Atom(name) => with_length(SMALL_ATOM_UTF8, &[u8::try_from(name.len()).ok()?], name),
        // A list of characters that are bytes.
        Term::Text(text) if text.is_ascii() => {
            with_length(STRING, &u16::try_from(text.len()).ok()?.to_be_bytes(), text)
        }
        Term::Binary(text) => with_length(BINARY, &u32::try_from(text.len()).ok()?.to_be_bytes(), text),
        _ => return None,
    })
}

fn from_bytes(bytes: &[u8]) -> Option<Term> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    let after = |length: usize, rest: &'_ [u8]| rest.get(..length).filter(|_| rest.len() == length).map(<[u8]>::to_vec);
    match bytes {
        [VERSION, SMALL_INTEGER, byte] => Some(Term::Integer((*byte).into())),
        [VERSION, INTEGER, number @ ..] => Some(Term::Integer(i32::from_be_bytes(number.try_into().ok()?).into())),
        [VERSION, SMALL_ATOM_UTF8, length, rest @ ..] => Some(Term::Atom(text(&after((*length).into(), rest)?)?)),
        [VERSION, ATOM, a, b, rest @ ..] => Some(Term::Atom(text(&after(u16::from_be_bytes([*a, *b]).into(), rest)?)?)),
        [VERSION, STRING, a, b, rest @ ..] => {
            Some(Term::Text(text(&after(u16::from_be_bytes([*a, *b]).into(), rest)?)?))
        }
        [VERSION, BINARY, a, b, c, d, rest @ ..] => {
            let length = usize::try_from(u32::from_be_bytes([*a, *b, *c, *d])).ok()?;
            Some(Term::Binary(text(&after(length, rest)?)?))
        }
        _ => None,
    }
}

/// The names of the ciphers, a line for each.
pub(super) fn ciphers() -> String {
    CIPHERS.map(|(name, _)| format!("{name}\n")).concat()
}

/// Runs one of the four commands. The arguments are the value and the passphrase.
pub(super) fn run(command: &str, line: &CommandLine) -> Outcome {
    let scheme = match Scheme::of(line) {
        Ok(scheme) => scheme,
        Err(text) => return Outcome::error(exit::DATA, text),
    };
    let [value, passphrase] = line.arguments.as_slice() else {
        return Outcome::error(exit::USAGE, "a value and a passphrase are required");
    };
    // `secret` alone is an atom, as with RabbitMQ.
    let term = parse_literal(value);
    if command.starts_with("en") {
        let Some(text) = term.as_ref().and_then(to_bytes) else {
            return Outcome::error(
                exit::DATA,
                "the value must be a string, an atom or an integer; write a string as '\"text\"' or '<<\"text\">>'",
            );
        };
        let mut random = [0; 2 * SALT_BYTES];
        if let Err(error) = getrandom::fill(&mut random) {
            return Outcome::error(exit::SOFTWARE, &error.to_string());
        }
        let encrypted = scheme.encrypt(passphrase, &text, random);
        return Outcome::done(match command {
            "encode" => format!("{{encrypted,<<\"{encrypted}\">>}}\n"),
            _ => format!("encrypted:{encrypted}\n"),
        });
    }
    let encrypted = match &term {
        Some(Term::Tuple(parts)) => match parts.as_slice() {
            [Term::Atom(tag), Term::Binary(text) | Term::Text(text)] if tag == "encrypted" => text,
            _ => value,
        },
        Some(Term::Binary(text) | Term::Text(text)) => text,
        _ => value,
    };
    let encrypted = encrypted.strip_prefix("encrypted:").unwrap_or(encrypted);
    match scheme.decrypt(passphrase, encrypted).and_then(|text| from_bytes(&text)) {
        Some(term) => Outcome::done(format!("{term}\n")),
        None => Outcome::error(
            exit::UNAVAILABLE,
            "Failed to decrypt the value. Things to check: is the passphrase correct? Are the cipher and hash algorithms the same as those used for encryption?",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tools::Tool;
    use super::*;

    fn ran(words: &[&str]) -> Outcome {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        run(&words[0], &CommandLine::parse(&words, Tool::Ctl).expect("valid"))
    }

    /// Made by RabbitMQ 3.10.
    #[test]
    fn what_rabbitmq_has_encrypted_is_read() {
        let value = "{encrypted,<<\"y7O1Puxzb0C9tEuJJWG7NwaAniEk3NlbWiaeUTdlShTL6wUvFLp6GVXpeKYRUqZk\">>}";
        let scheme = ["--cipher", "aes_256_cbc", "--hash", "sha512", "--iterations", "1000"];
        assert_eq!(ran(&[&["decode", value, "pass"], &scheme[..]].concat()).out, "<<\"secret\">>\n");
        assert_eq!(ran(&[&["decode", value, "other"], &scheme[..]].concat()).code, exit::UNAVAILABLE);
        assert_eq!(ran(&["decode", value, "pass"]).code, exit::UNAVAILABLE, "another cipher");
    }

    #[test]
    fn values_come_back_as_they_were() {
        for value in ["<<\"secret\">>", "\"a text\"", "atom", "7", "-70000"] {
            for (there, back) in [("encode", "decode"), ("encrypt_conf_value", "decrypt_conf_value")] {
                let encrypted = ran(&[there, "--cipher", "aes_192_cbc", "--", value, "p"]).out;
                let decrypted = ran(&[back, "--cipher", "aes_192_cbc", encrypted.trim_end(), "p"]);
                assert_eq!(decrypted.out.trim_end(), value, "{there}");
            }
        }
        for words in [&["encode", "{a,b}", "p"][..], &["decode", "x", "p"], &["encode", "a", "p", "--cipher", "rot13"]]
        {
            assert_ne!(ran(words).code, exit::OK, "{words:?}");
        }
    }
}
