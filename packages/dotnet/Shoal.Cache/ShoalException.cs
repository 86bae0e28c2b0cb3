namespace Shoal.Cache;

/// <summary>No node could be reached, or one refused a request. A write may still have taken effect.</summary>
public sealed class ShoalException : Exception
{
    internal const string Unavailable = "UNAVAILABLE";

    internal ShoalException(string code, string message, Exception? cause = null) : base(message, cause) => Code = code;

    /// <summary><c>UNAVAILABLE</c>, <c>TLS</c>, or the first word of the server's error, such as <c>OOM</c> or <c>WRONGPASS</c>.</summary>
    public string Code { get; }

    /// <summary>False if the settings are at fault, so that trying again will not help.</summary>
    public bool IsTransient => Code is not ("TLS" or "WRONGPASS" or "NOAUTH" or "NOPERM" or "DENIED" or "MOVED" or "ERR");

    internal bool IsOutage => Code is Unavailable or "CLUSTERDOWN" or "LOADING";
}
