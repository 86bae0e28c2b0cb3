namespace Shoal.Cache;

/// <summary>
/// Tells the near caches of this process that a test has advanced the clock of the local server at a port. The server's own
/// invalidations come too late for the test's next line.
/// Neither package depends on the other, so both compile this file and share the listeners through <see cref="AppContext"/>.
/// </summary>
internal static class LocalClock
{
    private const string Name = "Shoal.Cache.LocalClock";

    private static readonly Lock Gate = new();

    private static Action<int>? Listeners => AppContext.GetData(Name) as Action<int>;

    public static void Announce(int port) => Listeners?.Invoke(port);

    public static void Subscribe(Action<int> listener)
    {
        lock (Gate)
            AppContext.SetData(Name, Listeners + listener);
    }

    public static void Unsubscribe(Action<int> listener)
    {
        lock (Gate)
            AppContext.SetData(Name, Listeners - listener);
    }
}
