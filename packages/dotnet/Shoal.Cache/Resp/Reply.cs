using System.Globalization;
using System.Text;

namespace Shoal.Cache.Resp;

/// <summary>A RESP3 value. Asking an error for its content throws it.</summary>
/// <param name="kind">The byte that begins it on the wire.</param>
/// <param name="content">Null, a long, bytes or replies.</param>
internal readonly struct Reply(char kind, object? content)
{
    public bool IsPush => kind == '>';

    public string? ErrorMessage => kind is '-' or '!' ? Encoding.UTF8.GetString(content as byte[] ?? []) : null;

    public string? ErrorCode => ErrorMessage?.Split(' ')[0];

    public bool IsNull
    {
        get
        {
            ThrowIfError();
            return content is null;
        }
    }

    public long Number => As<long>();

    public byte[]? Bytes => IsNull ? null : As<byte[]>();

    public string Text => Encoding.UTF8.GetString(Bytes ?? []);

    public Reply[] Items => As<Reply[]>();

    /// <summary>The reply to TIME, in milliseconds.</summary>
    public long UnixMs => long.Parse(Items[0].Text, CultureInfo.InvariantCulture) * 1000 + long.Parse(Items[1].Text, CultureInfo.InvariantCulture) / 1000;

    public void ThrowIfError()
    {
        if (ErrorMessage is not { } message)
            return;
        // A node with too many clients has no code of its own, but is not misconfigured.
        var isFull = message.StartsWith("ERR max number of clients", StringComparison.Ordinal);
        var advice = ErrorCode == "MOVED" ? ". With 'redirect moved', connect to the port of a named cache." : "";
        throw new ShoalException(isFull ? ShoalException.Unavailable : ErrorCode!, message + advice);
    }

    private T As<T>() => !IsNull && content is T value ? value : throw new ShoalException("ERR", $"Unexpected reply of type '{kind}'.");
}
