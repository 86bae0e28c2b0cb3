/* Zig lacks this header of macOS. mimalloc and AWS-LC need only these names from it. */
#pragma once
#include <stdint.h>

typedef int32_t CCCryptorStatus;
enum { kCCSuccess = 0 };
