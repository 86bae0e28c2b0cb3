using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Logging;
using Microsoft.Extensions.Logging.Abstractions;

namespace Shoal.Cache;

/// <summary>All messages of the library. They name no keys, which may be secrets.</summary>
internal static partial class Log
{
    public static ILogger Of(IServiceProvider? services) =>
        services?.GetService<ILoggerFactory>()?.CreateLogger("Shoal.Cache") ?? NullLogger.Instance;

    [LoggerMessage(1, LogLevel.Information, "Connected to {Node}")]
    public static partial void Connected(this ILogger logger, Resp.Node node);

    [LoggerMessage(2, LogLevel.Warning, "Lost the connection to {Node}: {Reason}")]
    public static partial void Disconnected(this ILogger logger, Resp.Node node, string reason);

    [LoggerMessage(3, LogLevel.Error, "Shoal is unavailable: {Reason}")]
    public static partial void Unavailable(this ILogger logger, string reason);

    [LoggerMessage(4, LogLevel.Warning, "A value is not cached: {Reason}")]
    public static partial void NotCached(this ILogger logger, string reason);

    [LoggerMessage(5, LogLevel.Warning, "A cached value cannot be read as {Type}, and counts as missing")]
    public static partial void Unreadable(this ILogger logger, Type type, Exception error);

    [LoggerMessage(6, LogLevel.Warning, "Cannot find other nodes: {Reason}")]
    public static partial void NoDiscovery(this ILogger logger, string reason);

    [LoggerMessage(7, LogLevel.Warning, "A loader took longer than MaximumLoadWait, so its result may not be cached")]
    public static partial void SlowLoader(this ILogger logger);
}
