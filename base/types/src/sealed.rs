//! The header of a stored secret, which can be read without its encryption key.

/// Starts every stored secret. It is not UTF-8, and clients cannot write a value that starts with it.
pub const MAGIC: &[u8; 16] = b"\xffQUORSECRET\x00\xc1\x9d\xfe\x01";
/// The length of the key ID that follows [`MAGIC`].
pub const KEY_ID_BYTES: usize = 8;
/// The entry of an error's metadata that has the ID of a missing encryption key.
pub const MISSING_KEY_METADATA: &str = "secret_key";

/// The hexadecimal ID of the key that encrypted a stored value. `None` if the value is not a secret.
pub fn key_id(value: &[u8]) -> Option<String> {
    let id = value.strip_prefix(MAGIC)?.get(..KEY_ID_BYTES)?;
    Some(crate::hex::encode(id))
}
