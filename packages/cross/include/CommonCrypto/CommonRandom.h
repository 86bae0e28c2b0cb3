/* Zig lacks this header of macOS. The function is in libSystem. */
#pragma once
#include <CommonCrypto/CommonCryptoError.h>
#include <stddef.h>

CCCryptorStatus CCRandomGenerateBytes(void *bytes, size_t count);
