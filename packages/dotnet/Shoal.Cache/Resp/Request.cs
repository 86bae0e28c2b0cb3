using System.Globalization;
using System.Text;

namespace Shoal.Cache.Resp;

/// <summary>Commands that are sent together. They must be safe to repeat at another node.</summary>
internal sealed class Request(params Argument[][] commands) : TaskCompletionSource<Reply[]>(TaskCreationOptions.RunContinuationsAsynchronously)
{
    public Argument[][] Commands => commands;

    public long CreatedMs { get; } = Environment.TickCount64;

    /// <summary>The number of connections that failed while this was their oldest request.</summary>
    public int Failures { get; set; }

    public bool IsRetry { get; set; }

    public void Fail(Exception error)
    {
        // Nobody awaits a heartbeat. Reading its exception keeps it from being reported as unobserved.
        if (TrySetException(error))
            _ = Task.Exception;
    }
}

/// <summary>A word of a command.</summary>
internal readonly struct Argument(byte[] bytes, byte[]? bytesInRetry = null)
{
    /// <summary>Throws at half a surrogate pair. Replacing it would give different keys the same bytes.</summary>
    public static readonly UTF8Encoding StrictUtf8 = new(encoderShouldEmitUTF8Identifier: false, throwOnInvalidBytes: true);

    /// <summary>0 in a request's first attempt, and 1 in the others.</summary>
    public static readonly Argument RetryFlag = new([(byte)'0'], [(byte)'1']);

    public byte[] Bytes => bytes;

    public byte[] BytesInRetry => bytesInRetry ?? bytes;

    public static implicit operator Argument(byte[] bytes) => new(bytes);

    public static implicit operator Argument(string text) => StrictUtf8.GetBytes(text);

    public static implicit operator Argument(long number) => number.ToString(CultureInfo.InvariantCulture);

    /// <summary>Milliseconds, rounded up, as the server refuses a lifetime of 0.</summary>
    public static implicit operator Argument(TimeSpan time) => (long)Math.Ceiling(time.TotalMilliseconds);
}
