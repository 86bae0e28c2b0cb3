/* A valgrind tool that finds the cache lines which the workers of a node write in turns. shared_lines.py builds and runs it.
 *
 * Threads whose names begin with "worker" count. A read of the request that contains MARK prints each line that has passed
 * from one of them to another since the last mark: how often, and which code wrote it last.
 */

#include "pub_tool_basics.h"
#include "pub_tool_debuginfo.h"
#include "pub_tool_hashtable.h"
#include "pub_tool_libcbase.h"
#include "pub_tool_libcprint.h"
#include "pub_tool_machine.h"
#include "pub_tool_mallocfree.h"
#include "pub_tool_stacktrace.h"
#include "pub_tool_threadstate.h"
#include "pub_tool_tooliface.h"
#include "pub_tool_vki.h"
#include "pub_tool_vkiscnums.h"

#define MARK "*2\r\n$4\r\nECHO\r\n$4\r\nmark\r\n"
constexpr UWord LINE_BYTES = 64;
constexpr UInt FRAMES = 8;
constexpr ThreadId THREADS = 1024;

typedef struct Line {
    struct Line *next;
    UWord number;
    ThreadId writer;
    UInt moves, frames;
    Addr stack[FRAMES];
} Line;

static VgHashTable *lines;
static Bool is_worker[THREADS];

static VG_REGPARM(1) void note_store(Addr address) {
    ThreadId thread = VG_(get_running_tid)();
    if (thread >= THREADS || !is_worker[thread]) return;
    Line *line = VG_(HT_lookup)(lines, address / LINE_BYTES);
    if (!line) {
        line = VG_(calloc)("line", 1, sizeof *line);
        line->number = address / LINE_BYTES;
        VG_(HT_add_node)(lines, line);
    } else if (line->writer != thread) {
        line->moves++;
        line->frames = VG_(get_StackTrace)(thread, line->stack, FRAMES, nullptr, nullptr, 0);
    }
    line->writer = thread;
}

static void print_and_reset() {
    VG_(HT_ResetIter)(lines);
    for (Line *line; (line = VG_(HT_Next)(lines)); line->moves = 0) {
        if (!line->moves) continue;
        VG_(printf)("%u", line->moves);
        for (UInt at = 0; at < line->frames; at++) {
            const HChar *name;
            if (VG_(get_fnname)(VG_(current_DiEpoch)(), line->stack[at], &name)) VG_(printf)("\t%s", name);
        }
        VG_(printf)("\n");
    }
    VG_(printf)("mark\n");
}

static void before_call(ThreadId thread, UInt call, UWord *args, UInt count) {
    if (call == __NR_prctl && args[0] == VKI_PR_SET_NAME && thread < THREADS)
        is_worker[thread] = VG_(strncmp)((const HChar *)args[1], "worker", 6) == 0;
}

static void after_call(ThreadId thread, UInt call, UWord *args, UInt count, SysRes result) {
    Bool is_read = (call == __NR_recvfrom || call == __NR_read) && !sr_isError(result);
    if (is_read && sr_Res(result) == sizeof MARK - 1 && VG_(memcmp)((void *)args[1], MARK, sizeof MARK - 1) == 0)
        print_and_reset();
}

static IRSB *instrument(VgCallbackClosure *closure, IRSB *in, const VexGuestLayout *layout, const VexGuestExtents *extents,
                        const VexArchInfo *host, IRType guest_word, IRType host_word) {
    IRSB *out = deepCopyIRSBExceptStmts(in);
    for (Int at = 0; at < in->stmts_used; at++) {
        IRStmt *statement = in->stmts[at];
        IRExpr *address = statement->tag == Ist_Store ? statement->Ist.Store.addr
                          : statement->tag == Ist_CAS ? statement->Ist.CAS.details->addr
                          : statement->tag == Ist_LLSC && statement->Ist.LLSC.storedata ? statement->Ist.LLSC.addr
                                                                                        : nullptr;
        addStmtToIRSB(out, statement);
        if (address) {
            void *entry = VG_(fnptr_to_fnentry)(note_store);
            addStmtToIRSB(out, IRStmt_Dirty(unsafeIRDirty_0_N(1, "note_store", entry, mkIRExprVec_1(address))));
        }
    }
    return out;
}

static void begin() { lines = VG_(HT_construct)("lines"); }

static void end(Int status) {}

static void describe() {
    VG_(details_name)("shared-lines");
    VG_(details_description)("cache lines that workers write in turns");
    VG_(details_copyright_author)("Part of Shoal.");
    VG_(details_bug_reports_to)("Shoal");
    VG_(basic_tool_funcs)(begin, instrument, end);
    VG_(needs_syscall_wrapper)(before_call, after_call);
}

VG_DETERMINE_INTERFACE_VERSION(describe)
