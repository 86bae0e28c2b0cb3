//! Reads a private key from PEM: a plain one, or one that is encrypted as PKCS #8 or in OpenSSL's traditional form.

use base64::prelude::{BASE64_STANDARD, Engine};
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit};
use md5::{Digest, Md5};
use pkcs8::EncryptedPrivateKeyInfoRef;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

const WRONG_PASSPHRASE: &str = "the passphrase is wrong";
const DAMAGED: &str = "the encrypted key is not valid PEM";
const UNSUPPORTED: &str =
    "the key's encryption is not supported: 'openssl pkey -aes256 -in FILE -out OTHER' converts it";

/// The key in the file `pem`. A plain key needs no `passphrase`, and ignores it.
pub(super) fn parse(pem: &[u8], passphrase: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    let text = String::from_utf8_lossy(pem);
    let section = |start: &str| text.split_once(start)?.1.split("-----END").next();
    let der = match (section("-----BEGIN ENCRYPTED PRIVATE KEY-----"), section("DEK-Info:")) {
        (None, None) => {
            return PrivateKeyDer::from_pem_slice(pem).map_err(|_| "there is no private key (PEM) in it");
        }
        _ if passphrase.is_empty() => return Err("the key has a passphrase, and none is set"),
        (Some(section), _) => decrypt_pkcs8(section, passphrase)?,
        (None, Some(section)) => decrypt_traditional(section, passphrase)?,
    };
    // One wrong passphrase in 256 gives a valid padding.
    PrivateKeyDer::try_from(der).map_err(|_| WRONG_PASSPHRASE)
}

fn decrypt_pkcs8(section: &str, passphrase: &[u8]) -> Result<Vec<u8>, &'static str> {
    let der = decode(section)?;
    let key = EncryptedPrivateKeyInfoRef::try_from(&der[..]).map_err(|_| UNSUPPORTED)?;
    key.encryption_algorithm.pbes2().ok_or(UNSUPPORTED)?;
    Ok(key.decrypt(passphrase).map_err(|_| WRONG_PASSPHRASE)?.as_bytes().to_vec())
}

/// The `section` is a line `cipher,IV` and the data.
fn decrypt_traditional(section: &str, passphrase: &[u8]) -> Result<Vec<u8>, &'static str> {
    let (header, data) = section.split_once('\n').ok_or(DAMAGED)?;
    let (cipher, digits) = header.trim().split_once(',').ok_or(DAMAGED)?;
    let decrypt = match cipher {
        "AES-128-CBC" => decrypt_cbc::<aes::Aes128>,
        "AES-192-CBC" => decrypt_cbc::<aes::Aes192>,
        "AES-256-CBC" => decrypt_cbc::<aes::Aes256>,
        "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>,
        _ => return Err(UNSUPPORTED),
    };
    let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let iv: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>().ok_or(DAMAGED)?;
    // The format derives its key by a chain of MD5 digests, with the start of the IV as the salt.
    let salted = [passphrase, iv.get(..8).ok_or(DAMAGED)?].concat();
    let first = Md5::digest(&salted);
    let second = Md5::new_with_prefix(first).chain_update(&salted).finalize();
    decrypt(&[&first[..], &second[..]].concat(), &iv, &mut decode(data)?)
}

fn decrypt_cbc<C: BlockCipherDecrypt + KeyInit>(
    key: &[u8],
    iv: &[u8],
    data: &mut [u8],
) -> Result<Vec<u8>, &'static str> {
    let decryptor = cbc::Decryptor::<C>::new_from_slices(&key[..C::key_size()], iv).map_err(|_| DAMAGED)?;
    Ok(decryptor.decrypt_padded::<Pkcs7>(data).map_err(|_| WRONG_PASSPHRASE)?.to_vec())
}

fn decode(lines: &str) -> Result<Vec<u8>, &'static str> {
    BASE64_STANDARD.decode(lines.split_ascii_whitespace().collect::<String>()).map_err(|_| DAMAGED)
}
