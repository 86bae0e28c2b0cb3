namespace Shoal.Cache.Resp;

/// <summary>
/// A write that does nothing once a retry of it has run. A silent node keeps the first attempt in its socket, and runs it when it
/// wakes up, which could bring back a session that has ended since. So a retry leaves a key, the fence, which each attempt looks for.
/// </summary>
/// <param name="write">Lua that writes KEYS[1], using ARGV.</param>
internal sealed class FencedWrite(string write)
{
    private const int FenceSeconds = 24 * 3600;

    // Unlike EXISTS, EXPIRE is neither tracked nor counted as a miss. The first line makes a full node refuse the script.
    private readonly Argument _script = $"""
        #!lua flags=allow-cross-slot-keys
        local is_retry = table.remove(ARGV) == '1'
        if redis.call('EXPIRE', KEYS[2], {FenceSeconds}) == 1 then return end
        {write}
        if is_retry then redis.call('SET', KEYS[2], '', 'EX', {FenceSeconds}) end
        """;

    public Argument[] Command(Argument key, params Argument[] arguments)
    {
        // The fence begins with the key, for ACL patterns. Its hash tag puts it into the key's partition.
        Argument unique = $":fence:{Guid.NewGuid():N}";
        byte[] fence = [.. key.Bytes, .. unique.Bytes, (byte)'{', .. key.Bytes, (byte)'}'];
        return ["EVAL", _script, 2, key, fence, .. arguments, Argument.RetryFlag];
    }
}
