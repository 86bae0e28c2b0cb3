//! New passwords.

/// So many hexadecimal `digits` from the system's generator.
pub fn new(digits: usize) -> Result<String, getrandom::Error> {
    let mut bytes = vec![0; digits];
    getrandom::fill(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{:x}", byte % 16)).collect())
}
