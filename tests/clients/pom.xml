<!-- The Java clients' versions. Each has its own class path: the official client's BouncyCastle would help fabric8 to read keys. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>dev.skiff</groupId>
  <artifactId>clients</artifactId>
  <version>0</version>
  <profiles>
    <profile>
      <id>fabric8</id>
      <dependencies>
        <dependency><groupId>io.fabric8</groupId><artifactId>kubernetes-client</artifactId><version>7.9.0</version></dependency>
        <dependency><groupId>org.apache.commons</groupId><artifactId>commons-compress</artifactId><version>1.28.0</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>java</id>
      <dependencies>
        <dependency><groupId>io.kubernetes</groupId><artifactId>client-java</artifactId><version>27.0.1</version></dependency>
      </dependencies>
    </profile>
  </profiles>
</project>
