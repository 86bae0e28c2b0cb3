/* Preloaded under QEMU, where a program cannot start itself again: the kernel does not know its format. This starts the script
 * that runs it in the emulator instead. `shoal local` starts no other program. */

#include <stdlib.h>
#include <unistd.h>

/* The script's shell could not load this library. */
__attribute__((constructor)) static void hide_from_children(void) { unsetenv("LD_PRELOAD"); }

int execvp(const char *file, char *const argv[]) {
    (void)file;
    return execv(SCRIPT, argv);
}
